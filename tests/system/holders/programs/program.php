<?php

require __DIR__ . '/../../../../clientsdk/languages/php/Holdfast.php';

[, $name, $ttl, $wait, $finish] = $argv;

function now(): string
{
    return sprintf('%.6F', hrtime(true) / 1e9);
}

function report(...$words): void
{
    echo implode(' ', $words) . "\n";
}

$work = function (Holdfast\Lock $lock) use ($finish) {
    report('granted', now(), $lock->token);
    try {
        while (!file_exists($finish)) {
            $at = now();
            $lock->check();
            report('relies', $at);
            usleep(50_000);
        }
    } catch (Holdfast\LockLost $lost) {
        report('lost', now(), 'check', $lost->getCode());
    }
    usleep(300_000);
    report('stopped', now());
};

class Interrupted extends Exception
{
}

pcntl_async_signals(true);
pcntl_signal(SIGINT, fn () => throw new Interrupted());

$options = ['ttlMs' => $ttl * 1000, 'waitMs' => $wait * 1000];
if (in_array('--max-step', $argv)) {
    $options['maxStepMs'] = $options['ttlMs'] / 10;
}

try {
    (new Holdfast\Client(helper: !in_array('--no-helper', $argv)))->withLock($name, $work, ...$options);
    report('ended', now(), 'ok');
} catch (Interrupted) {
    report('ended', now(), 'cancelled');
} catch (Holdfast\LockLost) {
    report('ended', now(), 'lost');
} catch (Holdfast\HoldfastError $error) {
    report('ended', now(), $error->getCode() === 'lock-timeout' ? 'timeout' : 'error ' . $error->getMessage());
}
stream_get_contents(STDIN);
