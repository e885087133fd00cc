<?php
// Serves a list of notes from PostgreSQL.

require __DIR__ . '/../src/database.php';

const HEADING = "Notes";

function route(string $method, string $path): array
{
    if ($path === '/healthz') {
        return [200, 'ok'];
    }
    if ($path !== '/') {
        return [404, 'not found'];
    }
    if ($method === 'POST') {
        database()->prepare('INSERT INTO notes (body) VALUES (?)')->execute([file_get_contents('php://input')]);
        return [201, 'saved'];
    }
    $notes = database()->query('SELECT body FROM notes ORDER BY id')->fetchAll(PDO::FETCH_COLUMN);
    return [200, implode("\n", [HEADING, ...$notes])];
}

[$status, $text] = route($_SERVER['REQUEST_METHOD'], $_SERVER['REQUEST_URI']);
http_response_code($status);
header('Content-Type: text/plain; charset=utf-8');
header('Content-Length: ' . strlen("$text\n"));
echo "$text\n";
