// pgx 5 with pgxpool.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	insertSQL = "INSERT INTO orders (run, note) VALUES ($1, $2)"
	jsonNote  = `{"path": "C:\\orders; D:\\"}`
)

var (
	ctx      = context.Background()
	longNote = strings.Repeat("x", 40_000)
)

// A database is a pool or a transaction.
type database interface {
	Begin(context.Context) (pgx.Tx, error)
	Exec(context.Context, string, ...any) (pgconn.CommandTag, error)
	QueryRow(context.Context, string, ...any) pgx.Row
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
	CopyFrom(context.Context, pgx.Identifier, []string, pgx.CopyFromSource) (int64, error)
}

type pattern func(db database, run int) (any, error)

var patterns = map[string]pattern{
	"insert":         insert,
	"returning":      returning,
	"block":          inBlock(insert),
	"nested":         inBlock(nested),
	"skip_rows":      inBlock(skipRows),
	"batch":          batch,
	"batch_in_block": inBlock(batch),
	"long_text":      insertText(longNote),
	"json":           insertText(jsonNote),
	"texts_in_block": inBlock(insertText(longNote), insertText(jsonNote)),
	"copy":           copyRows,
	"notify":         inBlock(insertText("a"), notify),
	"lock":           lock,
	"ping":           insert,
}

func inBlock(steps ...pattern) pattern {
	return func(db database, run int) (result any, err error) {
		err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
			for _, step := range steps {
				if result, err = step(tx, run); err != nil {
					return err
				}
			}
			return nil
		})
		return result, err
	}
}

func insert(db database, run int) (any, error) {
	return db.Exec(ctx, insertSQL, run, "a")
}

func returning(db database, run int) (any, error) {
	var id int
	err := db.QueryRow(ctx, insertSQL+" RETURNING id", run, "a").Scan(&id)
	return id, err
}

func nested(tx database, run int) (any, error) {
	tag, err := insert(tx, run)
	if err != nil {
		return nil, err
	}
	// It goes on after any error, as code often does.
	_ = pgx.BeginFunc(ctx, tx, func(inner pgx.Tx) error {
		_, err := inner.Exec(ctx, insertSQL, run, nil)
		return err
	})
	return tag, nil
}

func skipRows(tx database, run int) (any, error) {
	rows := 1
	if run == 1 {
		rows = 55
	}
	loaded := 0
	for row := 0; row < rows; row++ {
		if _, err := inBlock(insert)(tx, run); err == nil {
			loaded++
		}
	}
	return loaded, nil
}

func batch(db database, run int) (any, error) {
	var inserts pgx.Batch
	for _, note := range []string{"a", "b", "c"} {
		inserts.Queue(insertSQL, run, note)
	}
	return nil, db.SendBatch(ctx, &inserts).Close()
}

func insertText(note string) pattern {
	return func(db database, run int) (any, error) {
		return db.Exec(ctx, insertSQL, pgx.QueryExecModeSimpleProtocol, run, note)
	}
}

func copyRows(db database, run int) (any, error) {
	rows := pgx.CopyFromRows([][]any{{run, "a"}, {run, "b"}})
	return db.CopyFrom(ctx, pgx.Identifier{"orders"}, []string{"run", "note"}, rows)
}

func notify(db database, _ int) (any, error) {
	return db.Exec(ctx, "NOTIFY orders")
}

func lock(db database, _ int) (any, error) {
	conn, err := db.(*pgxpool.Pool).Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Release()
	tx, err := conn.Begin(ctx)
	if err != nil {
		return nil, err
	}
	_, err = tx.Exec(ctx, "SELECT pg_advisory_lock(hashtext(current_user))")
	if err = errors.Join(err, tx.Rollback(ctx)); err != nil {
		return nil, err
	}
	var wasHeld bool
	err = conn.QueryRow(ctx, "SELECT pg_advisory_unlock(hashtext(current_user))").Scan(&wasHeld)
	return wasHeld, err
}

func client(role, name string, runs int) {
	defer fmt.Println(role, "done")
	config, err := pgxpool.ParseConfig("pool_max_conns=1 user=" + role)
	if err != nil {
		log.Fatal(err)
	}
	// By default the pool pings a connection that has been idle for a second.
	config.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return name == "ping" }
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	for run := 1; run <= runs; run++ {
		result, err := patterns[name](pool, run)
		var serverError *pgconn.PgError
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
