//! Finds the port on which a program listens, and whether it speaks HTTP.

use super::repository::RepositoryFiles;

/// Words of a line that may set the port.
const SIGNS: [&str; 9] = [
    "listen", "port", "addr", "bind", "server(", ".run(", ".start(", "0.0.0.0", "\":",
];
/// Words that contain a sign by accident, or show that the port is another server's.
const COUNTER_SIGNS: [&str; 9] = [
    "import ", "report", "support", "timeout", "db_", "database", "smtp", "mail", "redis",
];
/// The ports of databases, brokers and debuggers.
const OTHER_SERVERS: [u16; 12] = [
    1433, 1521, 1883, 3306, 5432, 5672, 6379, 9092, 9200, 9229, 11211, 27017,
];

/// The first port that one of these files appears to listen on.
pub(super) fn in_files(files: &RepositoryFiles, paths: &[String]) -> Option<u16> {
    paths.iter().find_map(|path| in_text(&files.text(path)))
}

/// The first port that a source text or command appears to listen on.
pub(super) fn in_text(text: &str) -> Option<u16> {
    text.lines().find_map(|line| {
        let line = line.trim().to_lowercase().replace("export", "");
        // In JSON, `":` follows every key.
        let line = line.replace("\": ", " ");
        let has = |words: &[&str]| words.iter().any(|word| line.contains(word));
        if line.starts_with(['#', '*']) || line.starts_with("//") {
            return None;
        }
        if !has(&SIGNS) || has(&COUNTER_SIGNS) {
            return None;
        }
        let words = line.split(|c: char| !c.is_ascii_alphanumeric());
        let mut numbers = words.filter_map(|word| word.parse::<u16>().ok());
        numbers.find(|port| (*port == 80 || *port > 1024) && !OTHER_SERVERS.contains(port))
    })
}

/// Whether a port is known for TLS, SSH, mail, DNS, gRPC, a database or a broker.
pub(super) fn is_not_for_http(port: u16) -> bool {
    [22, 25, 53, 443, 587, 8443, 50051].contains(&port) || OTHER_SERVERS.contains(&port)
}

/// Whether the source opens a server of another protocol, and shows no sign of one for plain HTTP.
pub(super) fn serves_other_protocol(files: &RepositoryFiles) -> bool {
    const OTHER: [&str; 10] = [
        "net.createserver",
        "https.createserver",
        "net.listen(",
        "listenandservetls(",
        "grpc.newserver",
        "grpc.server(",
        "serversocket(",
        "socketserver.",
        "asyncio.start_server",
        "sock_stream",
    ];
    const HTTP: [&str; 14] = [
        "http.createserver",
        "app.listen(",
        "listenandserve(",
        "http.serve",
        "httpserver",
        "http/1.",
        "gin-gonic",
        "labstack/echo",
        "gofiber",
        "fastify",
        "flask",
        "django",
        "fastapi",
        "springframework.web",
    ];
    let mut has_other = false;
    for path in files.sources(&[".js", ".mjs", ".ts", ".go", ".py", ".java", ".kt"]) {
        let text = files.text(&path).to_lowercase();
        if HTTP.iter().any(|sign| text.contains(sign)) {
            return false;
        }
        has_other |= OTHER.iter().any(|sign| text.contains(sign));
    }
    has_other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listening_port_is_detected_and_other_numbers_are_ignored() {
        for (text, port) in [
            ("app.listen(process.env.PORT || 4000)", Some(4000)),
            ("log.Fatal(http.ListenAndServe(\":9000\", nil))", Some(9000)),
            ("server.port=${PORT:8088}", Some(8088)),
            ("HTTPServer(('', 8001), Handler)", Some(8001)),
            ("gunicorn -b 0.0.0.0:5001 app:app", Some(5001)),
            ("port: 5432\nDB_PORT = 6543\n// listen(1234)", None),
            ("export const LIMIT = 5000;\n{\"size\": 2048}", None),
        ] {
            assert_eq!(in_text(text), port, "{text}");
        }
    }
}
