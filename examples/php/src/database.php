<?php

/** Connects to the database that DATABASE_URL names. */
function database(): PDO
{
    $url = parse_url(getenv('DATABASE_URL'));
    $source = sprintf('pgsql:host=%s;port=%d;dbname=%s', $url['host'], $url['port'] ?? 5432, substr($url['path'], 1));
    return new PDO($source, rawurldecode($url['user']), rawurldecode($url['pass']));
}
