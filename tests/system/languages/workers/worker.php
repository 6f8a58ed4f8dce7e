<?php

require __DIR__ . '/Holdfast.php';

[, $name, $ttl, $step, $finish] = $argv;
$options = ['ttlMs' => 1000 * $ttl, 'waitMs' => 600_000];
if (getenv('LIMIT_STEPS')) {
    $options['maxStepMs'] = (int) (1000 * $step);
}

(new Holdfast\Client(helper: !getenv('NO_HELPER')))->withLock($name, function (Holdfast\Lock $lock) use ($step, $finish) {
    echo "held $lock->token\n";
    while (!file_exists($finish)) {
        usleep((int) ($step * 1e6));
        if (!$lock->held()) {
            echo "lost\n";
            return;
        }
    }
}, ...$options);
echo "released\n";
