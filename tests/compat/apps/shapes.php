<?php
// Stands in for applications that no package has. Each check uses phpredis and the same kinds of commands as its application.

require __DIR__ . '/rounds.php';

$redis = connect();
$store = function (string $prefix, int $count) use ($redis) {
    $keys = array_map(fn ($id) => "$prefix$id", range(1, $count));
    $redis->mset(array_fill_keys($keys, 'text'));
    return $keys;
};

serve([
    // The text of the script contains the group, and the cursor passes through a Lua number.
    "WordPress's group flush" => function ($name) use ($redis, $store) {
        [$flushed, $kept] = [$store("$name:posts:", 200), $store("$name:users:", 5)];
        $redis->eval("local cursor
            while cursor ~= 0 do
                local page = redis.call('scan', cursor or 0, 'match', '$name:posts:*')
                for index = 1, #page[2] do redis.call('del', page[2][index]) end
                cursor = page[1] + 0
            end");
        return [$redis->exists($flushed), $redis->exists($kept)];
    },
    "Laravel 12's tag flush" => function ($name) use ($redis, $store) {
        [$keys, $cursor] = [$store("$name:", 150), null];
        array_map(fn ($key) => $redis->zAdd($name, time() + 600, $key), $keys);
        $forget = "for index = 1, #KEYS do redis.call('del', KEYS[index]) redis.call('zrem', ARGV[1], KEYS[index]) end";
        while (($page = $redis->zScan($name, $cursor, '*', 20)) !== false) {
            $redis->eval($forget, [...array_keys($page), $name], count($page));
        }
        return [$redis->exists($keys), $redis->zCard($name)];
    },
    "Laravel 12's lock refresh" => function ($name) use ($redis) {
        $script = "return ARGV[1] == redis.call('get', KEYS[1]) and redis.call('expire', KEYS[1], 600) or 0";
        $refresh = fn ($owner) => [$redis->eval($script, [$name, $owner], 1), $redis->ttl($name) > 60];
        return [$redis->set($name, 'own', ['nx', 'ex' => 60]), $refresh('other'), $refresh('own')];
    },
    "Magento's cleaning by tags" => function ($name) use ($redis, $store) {
        $keys = $store("$name:", 30);
        foreach ([0, 10] as $first) {
            $redis->sAdd("$name/$first", ...array_slice($keys, $first, 15));
        }
        $clean = fn ($command) => [$redis->del($redis->$command("$name/0", "$name/10")), $redis->exists($keys)][1];
        return array_map($clean, ['sInter', 'sDiff', 'sUnion']);
    },
]);
