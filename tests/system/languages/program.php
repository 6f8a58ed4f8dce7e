<?php

require __DIR__ . '/../../../clientsdk/languages/php/Holdfast.php';

$holdfast = new Holdfast\Client(helper: !getenv('NO_HELPER'));
$names = array_slice($argv, 2);
$last = array_pop($names);

foreach ($names as $name) {
    try {
        $holdfast->withLock($name, function (Holdfast\Lock $lock) {
            echo "held $lock->token\n";
            while ($lock->held()) {
                usleep(20_000);
            }
        }, ttlMs: 1000 * $argv[1], waitMs: 600_000);
    } catch (Holdfast\LockLost) {
        echo "lost\n";
    }
}
$holdfast->withLock($last, function (Holdfast\Lock $lock) {
    echo "held $lock->token\n";
}, ttlMs: 1000 * $argv[1], waitMs: 600_000);
echo "released\n";
