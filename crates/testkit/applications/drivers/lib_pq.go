// lib/pq with the pool of database/sql, which runs a statement again if the driver reports a bad connection.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/lib/pq"
)

const insertSQL = "INSERT INTO orders (run, note) VALUES ($1, $2)"

// A database is a pool or a transaction.
type database interface {
	Exec(string, ...any) (sql.Result, error)
	Prepare(string) (*sql.Stmt, error)
	QueryRow(string, ...any) *sql.Row
}

type pattern func(db database, run int) (any, error)

var patterns = map[string]pattern{
	"insert":    insert,
	"returning": returning,
	"text":      insertTexts(1),
	"batch":     insertTexts(3),
	"block":     inBlock(insert),
	"nested":    inBlock(nested),
	"skip_rows": inBlock(skipRows),
	"copy":      inBlock(copyRows),
	"lock":      lock,
}

func inBlock(work pattern) pattern {
	return func(db database, run int) (any, error) {
		tx, err := db.(*sql.DB).Begin()
		if err != nil {
			return nil, err
		}
		defer tx.Rollback()
		result, err := work(tx, run)
		if err != nil {
			return nil, err
		}
		return result, tx.Commit()
	}
}

func count(result sql.Result, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	return result.RowsAffected()
}

func insert(db database, run int) (any, error) {
	return count(db.Exec(insertSQL, run, "a"))
}

func returning(db database, run int) (any, error) {
	var id int
	err := db.QueryRow(insertSQL+" RETURNING id", run, "a").Scan(&id)
	return id, err
}

func insertTexts(number int) pattern {
	return func(db database, run int) (any, error) {
		text := fmt.Sprintf("INSERT INTO orders (run, note) VALUES (%d, 'a');", run)
		return count(db.Exec(strings.Repeat(text, number)))
	}
}

// attempt reports whether the row is inserted. If not, the transaction goes on.
func attempt(tx database, run int, note any) (bool, error) {
	if _, err := tx.Exec("SAVEPOINT attempt"); err != nil {
		return false, err
	}
	if _, err := tx.Exec(insertSQL, run, note); err == nil {
		return true, nil
	}
	_, err := tx.Exec("ROLLBACK TO attempt")
	return false, err
}

func nested(tx database, run int) (any, error) {
	if _, err := insert(tx, run); err != nil {
		return nil, err
	}
	return attempt(tx, run, nil)
}

func skipRows(tx database, run int) (any, error) {
	rows := 1
	if run == 1 {
		rows = 55
	}
	loaded := 0
	for row := 0; row < rows; row++ {
		isInserted, err := attempt(tx, run, "a")
		if err != nil {
			return nil, err
		}
		if isInserted {
			loaded++
		}
	}
	return loaded, nil
}

func copyRows(tx database, run int) (any, error) {
	rows, err := tx.Prepare("COPY orders (run, note) FROM STDIN")
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	if _, err = rows.Exec(run, "a"); err != nil {
		return nil, err
	}
	return count(rows.Exec())
}

func lock(db database, _ int) (any, error) {
	ctx := context.Background()
	conn, err := db.(*sql.DB).Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	tx, err := conn.BeginTx(ctx, nil)
	if err != nil {
		return nil, err
	}
	_, err = tx.Exec("SELECT pg_advisory_lock(hashtext(current_user))")
	if err = errors.Join(err, tx.Rollback()); err != nil {
		return nil, err
	}
	var wasHeld bool
	err = conn.QueryRowContext(ctx, "SELECT pg_advisory_unlock(hashtext(current_user))").Scan(&wasHeld)
	return wasHeld, err
}

func client(role, name string, runs int) {
	defer fmt.Println(role, "done")
	pool, err := sql.Open("postgres", "user="+role)
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	pool.SetMaxOpenConns(1)
	for run := 1; run <= runs; run++ {
		result, err := patterns[name](pool, run)
		var serverError *pq.Error
		switch {
		case err == nil:
			fmt.Println(role, "ok", result)
		case errors.As(err, &serverError):
			fmt.Println(role, "error", serverError.Code)
		default:
			fmt.Println(role, "error none")
		}
	}
}

func main() {
	// The driver refuses variables of libpq that it does not implement.
	os.Unsetenv("PGGSSENCMODE")
	var names []string
	for name := range patterns {
		names = append(names, name)
	}
	fmt.Println("patterns", strings.Join(names, " "))
	for {
		var role, name string
		var runs int
		if _, err := fmt.Scanln(&role, &name, &runs); err != nil {
			return
		}
		go client(role, name, runs)
	}
}
