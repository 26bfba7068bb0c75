<?php
// Laravel's cache and rate limiters, from Debian. shapes.php has what later releases have added.

require __DIR__ . '/rounds.php';
require_once 'Illuminate/Cache/autoload.php';
require_once 'Illuminate/Redis/autoload.php';

$server = ['host' => '127.0.0.1', 'port' => 6379, 'database' => 1, 'read_timeout' => 30];
$redis = new Illuminate\Redis\RedisManager(null, 'phpredis', ['default' => $server]);
$cache = new Illuminate\Cache\Repository(new Illuminate\Cache\RedisStore($redis, 'cache'));

// With an argument, this is a worker that takes places in a funnel until it is full. Each place is a key in another slot.
if ($argc > 1) {
    $funnel = new Illuminate\Redis\Limiters\ConcurrencyLimiter($redis->connection(), $argv[1], 30, 60);
    echo "ready\n";
    fgets(STDIN);
    try {
        while ($funnel->block(0)) {
            echo '+';
        }
    } catch (Illuminate\Contracts\Redis\LimiterTimeoutException) {
        exit;
    }
}

serve([
    'tagged entries before a flush, after it, and of another tag' => function ($name) use ($cache) {
        $count = fn ($tags) => count(array_filter(range(1, 20), fn ($id) => $cache->tags($tags)->get("post$id")));
        foreach (range(1, 20) as $id) {
            $cache->tags([$name, 'posts'])->put("post$id", 'text', 600);
            $cache->tags(["other$name"])->put("post$id", 'text', 600);
        }
        return [$count([$name, 'posts']), $cache->tags([$name])->flush(), $count([$name, 'posts']), $count(["other$name"])];
    },
    'lock is exclusive until its owner releases it' => function ($name) use ($cache) {
        [$own, $other] = [$cache->lock($name, 60), $cache->lock($name, 60)];
        return [$own->get(), $other->get(), $other->release(), $own->release(), $other->get()];
    },
    'throttle admits 3 of 5' => function ($name) use ($redis) {
        $attempt = fn () => $redis->connection()->throttle($name)->allow(3)->every(60)->block(0)->then(fn () => 1, fn () => 0);
        return array_map($attempt, range(1, 5));
    },
    'funnel admits 3 at a time, twice' => function ($name) use ($redis) {
        $enter = function ($depth) use ($redis, $name, &$enter) {
            $funnel = $redis->connection()->funnel($name)->limit(3)->releaseAfter(60)->block(0);
            return $depth > 5 ? $depth : $funnel->then(fn () => $enter($depth + 1), fn () => $depth);
        };
        return [$enter(0), $enter(0)];
    },
    'funnel admits 30 in all to four workers' => function ($name) {
        foreach (range(0, 3) as $number) {
            $workers[] = proc_open([PHP_BINARY, __FILE__, $name], [['pipe', 'r'], ['pipe', 'w'], ['redirect', 1]], $pipes[$number]);
        }
        array_map('fgets', array_column($pipes, 1));
        array_map('fclose', array_column($pipes, 0));
        return [implode(array_map('stream_get_contents', array_column($pipes, 1))), array_map('proc_close', $workers)];
    },
]);
