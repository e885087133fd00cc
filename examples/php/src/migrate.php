<?php
// Applies the migrations that the database lacks, in one transaction.

require __DIR__ . '/database.php';

$db = database();
$db->beginTransaction();
$db->exec('CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)');
$record = $db->prepare('INSERT INTO migrations VALUES (?) ON CONFLICT DO NOTHING');
foreach (glob(__DIR__ . '/../migrations/*.sql') as $file) {
    $record->execute([basename($file)]);
    if ($record->rowCount() > 0) {
        $db->exec(file_get_contents($file));
        echo 'applied ', basename($file), "\n";
    }
}
$db->commit();
