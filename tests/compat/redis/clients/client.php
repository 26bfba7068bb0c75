<?php
[, $mode] = $argv;
$addresses = array_map(fn($port) => "127.0.0.1:$port", array_slice($argv, 2));
if ($mode == "cluster") {
    $client = new RedisCluster(null, $addresses, 3, 3);
} else {
    require "Predis/Autoloader.php";
    Predis\Autoloader::register();
    $urls = array_map(fn($address) => "tcp://$address?read_write_timeout=3", $addresses);
    $client = $mode == "plain" ? new Predis\Client($urls[0]) : new Predis\Client($urls, ["replication" => "sentinel", "service" => "mymaster"]);
    // By default, Predis resends a command whose reply was lost, which can apply it twice.
    if ($mode == "sentinel") $client->getConnection()->setRetryLimit(0);
}
while ($line = fgets(STDIN)) {
    try {
        echo $client->incr(trim($line)) ?: "error " . $client->getLastError(), "\n";
    } catch (Exception $error) {
        echo "error ", $error->getMessage(), "\n";
    }
}
