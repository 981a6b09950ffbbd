// Package quorumqtest runs a real quorumq cluster for tests, as [net/http/httptest] runs a server. It needs the command
// quorumq on the PATH.
//
//	cluster := quorumqtest.NewCluster(t, &quorumqtest.Options{Definitions: "testdata/broker.yaml"})
//	_, err := cluster.Client.Send(t.Context(), "orders", quorumq.Message{Body: order})
package quorumqtest

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	quorumq "quorumq.io/client"
)

// stopTimeout is how long the command has to stop its nodes and delete their data before it is killed.
const stopTimeout = 30 * time.Second

const installationHint = `Install the server with "pip install /path/to/quorumq" in a virtual environment of Python 3.14, ` +
	"and activate that."

// Options configure a [Cluster].
type Options struct {
	// Definitions is the path of a definitions file to apply.
	Definitions string
	// Nodes is the number of nodes. The default is 1.
	Nodes int
	// Secure makes the cluster require TLS and credentials.
	Secure bool
}

// A Cluster is a running "quorumq dev" with ports and data of its own. It also ends if the test's process is killed.
type Cluster struct {
	// Servers lists the addresses of the nodes.
	Servers []string
	// Environment has the QUORUMQ_ variables with which a client reaches the cluster; see [quorumq.Options].
	Environment map[string]string
	// Client is connected to the cluster, whatever the variables of the process are, and is closed with it.
	Client *quorumq.Client

	stop func() error
}

// NewCluster starts a cluster that is closed when the test ends. It fails the test if the cluster does not start. A nil
// options pointer selects the defaults.
func NewCluster(tb testing.TB, options *Options) *Cluster {
	tb.Helper()
	cluster, err := Start(tb.Context(), options)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := cluster.Close(); err != nil {
			tb.Error(err)
		}
	})
	return cluster
}

// Start is [NewCluster] for TestMain, where tests can share a cluster. The caller must close it. The context limits only
// the start.
func Start(ctx context.Context, options *Options) (*Cluster, error) {
	stdout, stop, err := launch(cmp.Or(options, &Options{}).arguments())
	if errors.Is(err, exec.ErrNotFound) {
		return nil, fmt.Errorf("quorumqtest: %w. %s", err, installationHint)
	}
	if err != nil {
		return nil, fmt.Errorf("quorumqtest: %w", err)
	}
	cluster := &Cluster{stop: stop}
	defer context.AfterFunc(ctx, func() { stop() })()
	if err := cluster.connect(ctx, stdout); err != nil {
		return nil, fmt.Errorf("quorumqtest: the cluster did not start: %w", cmp.Or(ctx.Err(), stop(), err))
	}
	return cluster, nil
}

func (o *Options) arguments() []string {
	arguments := []string{"dev", "--control", "--nodes", strconv.Itoa(cmp.Or(o.Nodes, 1))}
	if o.Secure {
		arguments = append(arguments, "--secure")
	}
	if o.Definitions != "" {
		arguments = append(arguments, "--definitions", o.Definitions)
	}
	return arguments
}

// launch starts the command. The function stop ends it, and returns an error with its output if it has failed.
func launch(arguments []string) (stdout io.Reader, stop func() error, _ error) {
	ctx, cancel := context.WithCancel(context.Background())
	var stderr bytes.Buffer
	command := exec.CommandContext(ctx, "quorumq", arguments...)
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "QUORUMQ_") })
	command.Stderr, command.WaitDelay = &stderr, stopTimeout
	stdin, err := command.StdinPipe()
	if err == nil {
		command.Cancel = stdin.Close // The command ends with its input.
		stdout, err = command.StdoutPipe()
	}
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		cancel()
		return nil, nil, err
	}
	return stdout, sync.OnceValue(func() error {
		cancel()
		if err := command.Wait(); !command.ProcessState.Success() {
			return fmt.Errorf("quorumq dev: %w: %s", err, bytes.TrimSpace(stderr.Bytes()))
		}
		return nil
	}), nil
}

// connect waits for the line with which the command reports that the cluster is ready.
func (c *Cluster) connect(ctx context.Context, stdout io.Reader) error {
	line, err := bufio.NewReader(stdout).ReadBytes('\n')
	if err != nil {
		return err
	}
	ready := struct {
		Servers     string            `json:"servers"`
		Environment map[string]string `json:"client_environment"`
	}{Environment: map[string]string{}}
	if err := json.Unmarshal(line, &ready); err != nil {
		return err
	}
	c.Servers, c.Environment = strings.Split(ready.Servers, ","), ready.Environment
	c.Environment["QUORUMQ_SERVERS"] = ready.Servers
	c.Client, err = quorumq.Connect(ctx, &quorumq.Options{Environment: c.Environment})
	return err
}

// Setenv points the QUORUMQ_ variables of the process at the cluster until the test ends, for code that connects with the
// default options. Like [testing.T.Setenv], it cannot be used in parallel tests.
func (c *Cluster) Setenv(tb testing.TB) {
	for _, entry := range os.Environ() {
		if name, _, _ := strings.Cut(entry, "="); strings.HasPrefix(name, "QUORUMQ_") {
			tb.Setenv(name, "")
		}
	}
	for name, value := range c.Environment {
		tb.Setenv(name, value)
	}
}

// Close closes the client, stops the nodes and deletes their data.
func (c *Cluster) Close() error { return errors.Join(c.Client.Close(), c.stop()) }
