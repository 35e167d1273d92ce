// Tests the franz-go client against the broker given by the first argument or $BOOTSTRAP.
package main

import (
	"fmt"
	"os"
	"strconv"

	"github.com/twmb/franz-go/pkg/kadm"
)

// brokerCount is the expected number of brokers in the cluster.
var brokerCount = 1

func main() {
	bootstrap = "127.0.0.1:9092"
	if env := os.Getenv("BOOTSTRAP"); env != "" {
		bootstrap = env
	}
	if env := os.Getenv("BROKERS"); env != "" {
		count, err := strconv.Atoi(env)
		must(err, "BROKERS")
		brokerCount = count
	}
	if len(os.Args) > 1 {
		bootstrap = os.Args[1]
	}
	admin = kadm.NewClient(client())
	adminChecks()
	produceChecks()
	consumeChecks()
	groupChecks()
	shareChecks()
	admin.Close()
	fmt.Printf("%d passed, 0 failed\n", passed)
}
