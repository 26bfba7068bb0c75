<?php
// Symfony's tag-aware cache, lock and semaphore, from Debian.

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Lock;
use Symfony\Component\Semaphore;

require __DIR__ . '/rounds.php';
foreach (['Cache', 'Lock', 'Semaphore'] as $component) {
    require_once "Symfony/Component/$component/autoload.php";
}

// The cache reports its errors to a logger instead of throwing them.
class ThrowingLogger extends Psr\Log\AbstractLogger
{
    public function log($level, $message, array $context = []): void
    {
        throw new RuntimeException($message);
    }
}

$locks = new Lock\LockFactory(new Lock\Store\RedisStore(connect()));
$semaphores = new Semaphore\SemaphoreFactory(new Semaphore\Store\RedisStore(connect()));

serve([
    'tagged entries before an invalidation, and after it' => function ($name) {
        $cache = new RedisTagAwareAdapter(connect(), $name);
        $cache->setLogger(new ThrowingLogger());
        $keys = array_map(fn ($id) => "post$id", range(0, 19));
        foreach ($keys as $id => $key) {
            $cache->save($cache->getItem($key)->set('text')->tag(['posts', $id % 4 ? 'old' : 'new']));
        }
        $count = fn () => count(array_filter([...$cache->getItems($keys)], fn ($item) => $item->isHit()));
        return [$count(), $cache->invalidateTags(['old']), $count(), $cache->deleteItem('post0'), $count()];
    },
    'lock is exclusive, and a read lock is shared' => function ($name) use ($locks) {
        [$a, $b, $c] = array_map(fn () => $locks->createLock($name, 60, false), range(1, 3));
        return [$a->acquire(), $b->acquireRead(), $a->refresh(), $a->release(), $b->acquireRead(), $c->acquireRead(), $a->acquire()];
    },
    'semaphore has 2 places' => function ($name) use ($semaphores) {
        [$a, $b, $c] = array_map(fn () => $semaphores->createSemaphore($name, 2, 1, 60, false), range(1, 3));
        return [$a->acquire(), $b->acquire(), $c->acquire(), $b->refresh(), $a->release(), $c->acquire(), $a->acquire()];
    },
]);
