<?php

// A busy worker. It places numbered orders until its input ends, and prints each number with "ok" or the SQLSTATE.

declare(strict_types=1);

/** As this returns, PDO sends a DEALLOCATE for each statement, and ignores their errors. */
function placeOrder(PDO $db, int $worker, int $number): void
{
    $first = $db->prepare('INSERT INTO order_lines VALUES (?, ?, 1)');
    $first->execute([$worker, $number]);
    $second = $db->prepare('INSERT INTO order_lines VALUES (?, ?, 2)');
    $second->execute([$worker, $number]);
}

$worker = (int) $argv[1];
$db = new PDO('pgsql:');
stream_set_blocking(STDIN, false);
for ($number = 0; fgets(STDIN) !== false || !feof(STDIN); $number++) {
    try {
        $db->beginTransaction();
        placeOrder($db, $worker, $number);
        $answer = $db->commit() ? 'ok' : 'false';
    } catch (PDOException $error) {
        $answer = $error->getCode();
        if ($answer !== '40001') {
            $db = new PDO('pgsql:');
        } elseif ($db->inTransaction()) {
            $db->rollBack();
        }
    }
    echo "$number $answer\n";
}
