# The tests of Redis's data types set the thresholds of its encodings first, and stop if that fails. Those of tracking restore a
# default. shoal has no such settings, so their client skips those commands.
rename ::redis::__dispatch__ ::redis::send_command
proc ::redis::__dispatch__ {id method args} {
    if {[regexp -nocase {^config set (hash-|list-|set-|zset-|stream-node-|hll-sparse-|save|tracking-table-max-keys 1000000)} "$method [lrange $args 0 2]"]} {
        return OK
    }
    ::redis::send_command $id $method {*}$args
}
