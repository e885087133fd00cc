package com.example.notes;

import java.io.IOException;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;

/** The database that DATABASE_URL names. */
final class Database {
    static Connection connect() throws SQLException {
        var url = URI.create(System.getenv("DATABASE_URL"));
        String[] login = url.getUserInfo().split(":", 2);
        String place = url.toString().substring(url.toString().indexOf('@') + 1);
        return DriverManager.getConnection("jdbc:postgresql://" + place, login[0], login[1]);
    }

    /** Applies the migrations that the database lacks, in one transaction. */
    static void migrate() throws IOException, SQLException {
        try (var db = connect(); var statement = db.createStatement(); var files = Files.list(Path.of("migrations"))) {
            db.setAutoCommit(false);
            statement.execute("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)");
            var insert = db.prepareStatement("INSERT INTO migrations VALUES (?) ON CONFLICT DO NOTHING");
            for (Path file : files.sorted().toList()) {
                insert.setString(1, file.getFileName().toString());
                if (insert.executeUpdate() > 0) {
                    statement.execute(Files.readString(file));
                    System.out.println("applied " + file.getFileName());
                }
            }
            db.commit();
        }
    }
}
