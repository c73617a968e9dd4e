<?php

// PHP's PDO, which has no pool. It sends a DEALLOCATE for each statement that goes out of scope, and ignores its error.

declare(strict_types=1);

const INSERT = 'INSERT INTO orders (run, note) VALUES (?, ?)';
const JSON = '{"path": "C:\\\\orders; D:\\\\"}';
define('LONG', str_repeat('x', 40_000));

function connect(string $role): PDO
{
    return new PDO('pgsql:', $role, null, [PDO::ATTR_TIMEOUT => 600]);
}

function transaction(PDO $db, callable $work): bool
{
    $db->beginTransaction();
    try {
        $work();
        return $db->commit();
    } catch (PDOException $error) {
        if ($db->inTransaction()) {
            $db->rollBack();
        }
        throw $error;
    }
}

function insert(PDO $db, int $run, ?string $note = 'a'): int
{
    $statement = $db->prepare(INSERT);
    $statement->execute([$run, $note]);
    return $statement->rowCount();
}

function insertText(PDO $db, int $run, string $note): int
{
    return $db->exec("INSERT INTO orders (run, note) VALUES ($run, {$db->quote($note)})");
}

function returning(PDO $db, int $run): int
{
    $statement = $db->prepare(INSERT . ' RETURNING id');
    $statement->execute([$run, 'a']);
    return $statement->fetchColumn();
}

function insertTwice(PDO $db, int $run): void
{
    $first = $db->prepare(INSERT);
    $first->execute([$run, 'a']);
    $second = $db->prepare(INSERT);
    $second->execute([$run, 'b']);
}

function nested(PDO $db, int $run): void
{
    insertText($db, $run, 'a');
    $db->exec('SAVEPOINT attempt');
    try {
        insert($db, $run, null);
    } catch (PDOException) {
        $db->exec('ROLLBACK TO attempt');
    }
}

function skipRows(PDO $db, int $run): int
{
    $loaded = 0;
    transaction($db, function () use ($db, $run, &$loaded): void {
        for ($row = 0; $row < ($run === 1 ? 55 : 1); $row++) {
            $db->exec('SAVEPOINT attempt');
            try {
                $loaded += insert($db, $run);
            } catch (PDOException) {
                $db->exec('ROLLBACK TO attempt');
            }
        }
    });
    return $loaded;
}

/** A scrollable cursor is declared WITH HOLD. */
function heldCursor(PDO $db): array
{
    $products = $db->prepare('SELECT id FROM products', [PDO::ATTR_CURSOR => PDO::CURSOR_SCROLL]);
    $products->execute();
    return $products->fetch(PDO::FETCH_NUM, PDO::FETCH_ORI_LAST);
}

function lock(PDO $db): bool
{
    $db->beginTransaction();
    try {
        $db->exec('SELECT pg_advisory_lock(hashtext(current_user))');
    } finally {
        $db->rollBack();
    }
    return $db->query('SELECT pg_advisory_unlock(hashtext(current_user))')->fetchColumn();
}

function client(string $role, callable $pattern, int $runs): void
{
    $db = connect($role);
    for ($run = 1; $run <= $runs; $run++) {
        try {
            echo "$role ok " . json_encode($pattern($db, $run)) . "\n";
        } catch (PDOException $error) {
            echo "$role error " . ($error->getCode() ?: 'none') . "\n";
            if ($db->getAttribute(PDO::ATTR_CONNECTION_STATUS) === 'Bad connection.') {
                $db = connect($role);
            }
        }
    }
    echo "$role done\n";
}

$patterns = [
    'insert' => insert(...),
    'returning' => returning(...),
    'block' => fn (PDO $db, int $run): bool => transaction($db, fn () => insertTwice($db, $run)),
    'nested' => fn (PDO $db, int $run): bool => transaction($db, fn () => nested($db, $run)),
    'skip_rows' => skipRows(...),
    'batch' => fn (PDO $db, int $run): int => $db->exec(str_repeat("INSERT INTO orders (run, note) VALUES ($run, 'a');", 3)),
    'long_text' => fn (PDO $db, int $run): int => insertText($db, $run, LONG),
    'json' => fn (PDO $db, int $run): int => insertText($db, $run, JSON),
    'texts_in_block' => fn (PDO $db, int $run): bool
        => transaction($db, fn () => [insertText($db, $run, LONG), insertText($db, $run, JSON)]),
    'held_cursor' => heldCursor(...),
    'copy' => fn (PDO $db, int $run): bool
        => $db->pgsqlCopyFromArray('orders', ["$run\ta", "$run\tb"], "\t", '\\\\N', 'run, note'),
    'notify' => fn (PDO $db, int $run): bool
        => transaction($db, fn () => [insertText($db, $run, 'a'), $db->exec('NOTIFY orders')]),
    'lock' => lock(...),
];

echo 'patterns ' . implode(' ', array_keys($patterns)) . "\n";
pcntl_signal(SIGCHLD, SIG_IGN);
while ($words = fscanf(STDIN, '%s %s %d')) {
    [$role, $name, $runs] = $words;
    if (pcntl_fork() === 0) {
        client($role, $patterns[$name], $runs);
        exit;
    }
}
