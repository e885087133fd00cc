package com.example.notes;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.sql.SQLException;
import java.util.concurrent.Executors;

/** Serves a list of notes from PostgreSQL. With the argument "migrate", it updates the tables. */
public final class Notes {
    private static final String HEADING = "Notes";
    private static final int MAX_NOTE_BYTES = 4096;

    private record Answer(int status, String text) {}

    public static void main(String[] args) throws IOException, SQLException {
        if (args.length > 0 && args[0].equals("migrate")) {
            Database.migrate();
            return;
        }
        var server = HttpServer.create(new InetSocketAddress(8080), 0);
        server.createContext("/", Notes::handle);
        server.setExecutor(Executors.newFixedThreadPool(8));
        server.start();
    }

    private static void handle(HttpExchange exchange) throws IOException {
        Answer answer;
        try {
            answer = route(exchange);
        } catch (SQLException error) {
            error.printStackTrace();
            answer = new Answer(500, "internal error");
        }
        try (exchange) {
            byte[] body = (answer.text() + "\n").getBytes(UTF_8);
            exchange.getResponseHeaders().set("Content-Type", "text/plain; charset=utf-8");
            exchange.sendResponseHeaders(answer.status(), body.length);
            exchange.getResponseBody().write(body);
        }
    }

    private static Answer route(HttpExchange exchange) throws IOException, SQLException {
        String path = exchange.getRequestURI().getPath();
        if (path.equals("/healthz")) {
            return new Answer(200, "ok");
        }
        if (!path.equals("/")) {
            return new Answer(404, "not found");
        }
        if (!exchange.getRequestMethod().equals("POST")) {
            return new Answer(200, list());
        }
        byte[] body = exchange.getRequestBody().readNBytes(MAX_NOTE_BYTES + 1);
        if (body.length > MAX_NOTE_BYTES) {
            return new Answer(413, "too long");
        }
        try (var db = Database.connect(); var insert = db.prepareStatement("INSERT INTO notes (body) VALUES (?)")) {
            insert.setString(1, new String(body, UTF_8));
            insert.executeUpdate();
        }
        return new Answer(201, "saved");
    }

    private static String list() throws SQLException {
        var page = new StringBuilder(HEADING);
        try (var db = Database.connect(); var query = db.createStatement()) {
            var rows = query.executeQuery("SELECT body FROM notes ORDER BY id");
            while (rows.next()) {
                page.append('\n').append(rows.getString(1));
            }
        }
        return page.toString();
    }
}
