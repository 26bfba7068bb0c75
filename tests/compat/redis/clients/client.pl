use strict;
use Redis;

my ($mode, @ports) = @ARGV;
my @addresses = map { "127.0.0.1:$_" } @ports;
my @where = $mode eq "plain" ? (server => $addresses[0]) : (sentinels => \@addresses, service => "mymaster");
my $client = Redis->new(@where, read_timeout => 3, reconnect => 3, every => 10_000);
$| = 1;
while (my $key = <STDIN>) {
    chomp $key;
    print eval { $client->incr($key) } // "error " . $@ =~ s/\n/ /gr, "\n";
}
