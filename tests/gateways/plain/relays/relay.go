// Passes each line to the example's `ask`, and prints the result. A tab ends each frame.
package main

import (
	"bufio"
	"fmt"
	"os"
	"strings"
)

// init never returns, so the example's main does not run.
func init() {
	c := newClient(os.Args[1])
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		token, results := c.ask(strings.Split(strings.TrimSuffix(lines.Text(), "\t"), "\t")...)
		fmt.Println(strings.Join(append([]string{token}, results...), "\t") + "\t")
	}
	os.Exit(0)
}
