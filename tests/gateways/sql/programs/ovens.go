// Arguments: a way to query, and a connection string. Prints what test_drivers.py expects.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
)

const panel = `select _timestamp as "time", celsius from ovens where _key = 'oven-1'
	and _timestamp BETWEEN '2026-03-02T12:00:00.001Z' AND '2026-03-03T00:00:00Z'`

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func show(at time.Time, celsius float64) {
	fmt.Println(at.UTC().Format(time.RFC3339Nano), celsius)
}

// As Grafana uses pgx: one simple query, whose cells it decodes by their types.
func simple(address string) {
	ctx := context.Background()
	db := must(pgx.Connect(ctx, address))
	check(db.Ping(ctx))
	for _, result := range must(db.PgConn().Exec(ctx, panel).ReadAll()) {
		for _, row := range result.Rows {
			var at time.Time
			var celsius float64
			check(pgx.ScanRow(db.TypeMap(), result.FieldDescriptions, row, &at, &celsius))
			show(at, celsius)
		}
	}
	_, err := db.PgConn().Exec(ctx, "delete from ovens").ReadAll()
	fmt.Println(err)
	check(db.Ping(ctx))
}

// A driver in its default mode, in which pgx prepares each statement and uses binary values.
func usual(driver, address string) {
	db := must(sql.Open(driver, address))
	check(db.Ping())
	noon := time.Date(2026, 3, 2, 12, 0, 0, 0, time.UTC)
	warm := "select _timestamp, celsius from ovens where _key = $1 and _timestamp > $2 and celsius > $3"
	scan := func(row *sql.Row) {
		var at time.Time
		var celsius float64
		check(row.Scan(&at, &celsius))
		show(at, celsius)
	}
	scan(db.QueryRow(panel))
	scan(db.QueryRow(warm, "oven-1", noon, 100.5))
	transaction := must(db.Begin())
	scan(transaction.QueryRow(warm, "oven-2", noon, 0))
	check(transaction.Commit())
	_, err := db.Exec("delete from ovens")
	fmt.Println(err)
	check(db.Ping())
}

func main() {
	if os.Args[1] == "simple" {
		simple(os.Args[2])
	} else {
		usual(os.Args[1], os.Args[2])
	}
}
