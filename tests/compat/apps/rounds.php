<?php
// The protocol of run.py, for PHP. A check returns what its user would see.

error_reporting(E_ALL & ~E_DEPRECATED);

function connect(): Redis
{
    $redis = new Redis();
    $redis->connect('127.0.0.1', 6379, 3, null, 0, 30);
    return $redis;
}

function serve(array $checks): void
{
    while ($round = trim((string) fgets(STDIN))) {
        $results = [];
        foreach ($checks as $title => $check) {
            try {
                $results[$title] = $check($round . 'c' . count($results));
            } catch (Exception $error) {
                $results[$title] = ['error' => get_class($error) . ': ' . $error->getMessage()];
            }
        }
        echo json_encode($results), "\n";
    }
}
