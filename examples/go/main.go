// Notes serves a list of notes from PostgreSQL. With the argument "migrate", it updates the tables.
package main

import (
	"database/sql"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	_ "github.com/lib/pq"
)

const heading = "Notes"
const maxNoteBytes = 4096

func main() {
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	if len(os.Args) > 1 && os.Args[1] == "migrate" {
		if err := migrate(db); err != nil {
			log.Fatal(err)
		}
		return
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		status, text, err := route(db, r)
		if err != nil {
			log.Print(err)
			status, text = http.StatusInternalServerError, "internal error"
		}
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.WriteHeader(status)
		fmt.Fprintln(w, text)
	})
	log.Fatal(http.ListenAndServe(":8080", nil))
}

func route(db *sql.DB, r *http.Request) (int, string, error) {
	switch {
	case r.URL.Path == "/healthz":
		return http.StatusOK, "ok", nil
	case r.URL.Path != "/":
		return http.StatusNotFound, "not found", nil
	case r.Method == http.MethodPost:
		body, err := io.ReadAll(io.LimitReader(r.Body, maxNoteBytes+1))
		if err != nil || len(body) > maxNoteBytes {
			return http.StatusRequestEntityTooLarge, "too long", err
		}
		_, err = db.Exec("INSERT INTO notes (body) VALUES ($1)", string(body))
		return http.StatusCreated, "saved", err
	}
	page, err := list(db)
	return http.StatusOK, page, err
}

func list(db *sql.DB) (string, error) {
	rows, err := db.Query("SELECT body FROM notes ORDER BY id")
	if err != nil {
		return "", err
	}
	defer rows.Close()
	lines := []string{heading}
	for rows.Next() {
		var body string
		if err := rows.Scan(&body); err != nil {
			return "", err
		}
		lines = append(lines, body)
	}
	return strings.Join(lines, "\n"), rows.Err()
}
