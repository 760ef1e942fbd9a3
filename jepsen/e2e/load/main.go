// Load generates a closed-loop load with etcd's Go client, which spreads requests over all
// endpoints.
//
// The benchmark runs this program. It prints "begin" after the warm-up and "end" after the
// measurement, followed by the latency of each measured request in microseconds. It exits on any
// error.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	workload   = flag.String("workload", "put", "the kind of request; see prepare")
	inFlight   = flag.Int("in-flight", 1, "the number of concurrent requests")
	warmUp     = flag.Duration("warm-up", 0, "the time before the measurement")
	duration   = flag.Duration("duration", time.Second, "the time of the measurement")
	valueBytes = flag.Int("value-bytes", 256, "the size of each value")
	ca         = flag.String("ca", "", "the certificate of the CA, which turns mTLS on")
	identity   = flag.String("identity", "", "the file with the client's certificate and key")
)

// Puts choose among this many keys.
const keys = 100_000

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// newValue returns bytes that cannot be compressed.
func newValue() string {
	value := make([]byte, *valueBytes)
	for i := range value {
		value[i] = byte(rand.Uint32())
	}
	return string(value)
}

// prepare returns a function that sends one request for this worker, and reports whether the
// response was correct.
func prepare(
	ctx context.Context, client *clientv3.Client, security *tls.Config, worker int,
) func(context.Context) bool {
	key, value := fmt.Sprint("/registry/workers/", worker), newValue()
	revision := must(client.Put(ctx, key, value)).Header.Revision
	get := func(options ...clientv3.OpOption) func(context.Context) bool {
		return func(ctx context.Context) bool {
			found := must(client.Get(ctx, key, options...)).Kvs
			return len(found) == 1 && string(found[0].Value) == value
		}
	}
	switch *workload {
	case "put":
		return func(ctx context.Context) bool {
			before, key := revision, fmt.Sprint("/registry/puts/", rand.IntN(keys))
			revision = must(client.Put(ctx, key, newValue())).Header.Revision
			return revision > before
		}
	case "transaction":
		return func(ctx context.Context) bool {
			txn := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision))
			txn = txn.Then(clientv3.OpPut(key, newValue())).Else(clientv3.OpGet(key))
			response := must(txn.Commit())
			revision = response.Header.Revision
			return response.Succeeded
		}
	case "linearizable get":
		return get()
	case "serializable get":
		// Give every member time to apply the put.
		time.Sleep(100 * time.Millisecond)
		return get(clientv3.WithSerializable())
	case "lease renewal":
		lease := must(client.Grant(ctx, 60))
		return func(ctx context.Context) bool {
			return must(client.KeepAliveOnce(ctx, lease.ID)).TTL == lease.TTL
		}
	case "handshake":
		endpoints := client.Endpoints()
		security = security.Clone()
		security.NextProtos = []string{"h2"}
		return func(context.Context) bool {
			return handshake(endpoints[rand.IntN(len(endpoints))], security)
		}
	}
	log.Fatalf("unknown workload %q", *workload)
	return nil
}

// handshake opens a connection without resuming a session, and reports whether the server has
// accepted it. With TLS 1.3, only the server's first frame, SETTINGS, shows that.
func handshake(address string, security *tls.Config) bool {
	const preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	const settings = 4
	connection := must(tls.Dial("tcp", address, security))
	defer connection.Close()
	must(io.WriteString(connection, preface))
	var head [9]byte
	must(io.ReadFull(connection, head[:]))
	return head[3] == settings
}

func main() {
	flag.Parse()
	// With our tiny heap, the default GC target would collect constantly and take CPU from the
	// servers.
	debug.SetGCPercent(1000)
	config := clientv3.Config{Endpoints: flag.Args(), Logger: zap.NewNop()}
	if *ca != "" {
		own := must(tls.LoadX509KeyPair(*identity, *identity))
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{own}}
		config.TLS.RootCAs.AppendCertsFromPEM(must(os.ReadFile(*ca)))
	}
	client := must(clientv3.New(config))
	ctx, cancel := context.WithTimeout(context.Background(), *warmUp+*duration+time.Minute)
	defer cancel()

	var hasBegun, hasEnded atomic.Bool
	var prepared, ended sync.WaitGroup
	latencies := make([][]time.Duration, *inFlight)
	prepared.Add(*inFlight)
	for worker := range latencies {
		ended.Go(func() {
			request := prepare(ctx, client, config.TLS, worker)
			prepared.Done()
			for !hasEnded.Load() {
				sent := time.Now()
				if !request(ctx) {
					log.Fatalf("a %s got a wrong response", *workload)
				}
				if hasBegun.Load() {
					latencies[worker] = append(latencies[worker], time.Since(sent))
				}
			}
		})
	}
	prepared.Wait()
	time.Sleep(*warmUp)
	hasBegun.Store(true)
	fmt.Println("begin")
	time.Sleep(*duration)
	hasEnded.Store(true)
	ended.Wait()
	fmt.Println("end")

	output := bufio.NewWriter(os.Stdout)
	defer output.Flush()
	for _, ofWorker := range latencies {
		for _, latency := range ofWorker {
			fmt.Fprintln(output, latency.Microseconds())
		}
	}
}
