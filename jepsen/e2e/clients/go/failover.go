package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// signedIn returns the settings for a user of the cluster that failover.sh has started.
func signedIn(password string) clientv3.Config {
	roots := x509.NewCertPool()
	check(roots.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("CA")))), "no certificate in %s", os.Getenv("CA"))
	certificate := must(tls.LoadX509KeyPair(os.Getenv("CERT"), os.Getenv("KEY")))
	return clientv3.Config{
		Endpoints:   strings.Split(os.Getenv("ENDPOINTS"), ","),
		TLS:         &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}},
		Username:    os.Getenv("APP_USER"),
		Password:    password,
		DialTimeout: 20 * time.Second,
		Logger:      zap.NewNop(),
	}
}

// write retries a put until it succeeds, so the put may be applied more than once.
func write(ctx context.Context, client *clientv3.Client, key, value string) *clientv3.PutResponse {
	for {
		try, cancel := context.WithTimeout(ctx, 3*time.Second)
		put, err := client.Put(try, key, value)
		cancel()
		if err == nil {
			return put
		}
		check(ctx.Err() == nil, "no write succeeds any more: %v", err)
		time.Sleep(20 * time.Millisecond)
	}
}

// follow returns the responses of a watch. The client normally resumes watches itself, but gives up
// if a leader election interrupts its token refresh. In that case we start a new watch after the
// last event.
func follow(ctx context.Context, client *clientv3.Client, prefix string, revision int64) clientv3.WatchChan {
	responses := make(chan clientv3.WatchResponse, 100_000)
	go func() {
		for ctx.Err() == nil {
			for response := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision)) {
				if response.Err() != nil {
					fmt.Println("the watch begins again, because the client ended it:", response.Err())
					break
				}
				for _, event := range response.Events {
					revision = event.Kv.ModRevision + 1
				}
				responses <- response
			}
		}
	}()
	return responses
}

// burst writes a large value and then many keys concurrently, and returns the events so far.
func burst(ctx context.Context, client *clientv3.Client, prefix string, watch clientv3.WatchChan) []*clientv3.Event {
	// A watcher that is still catching up may get several revisions in one response.
	events := receive(ctx, watch).Events
	large := strings.Repeat("x", 1_000_000)
	write(ctx, client, prefix+"large", large)
	for string(events[len(events)-1].Kv.Key) != prefix+"large" {
		events = append(events, receive(ctx, watch).Events...)
	}
	check(string(events[len(events)-1].Kv.Value) == large, "the large value has changed")

	var writers sync.WaitGroup
	for number := range must(strconv.Atoi(os.Getenv("BURST"))) {
		writers.Go(func() { write(ctx, client, fmt.Sprint(prefix, "burst/", number), "x") })
	}
	writers.Wait()
	last := write(ctx, client, prefix+"last", "x").Header.Revision
	for events[len(events)-1].Kv.ModRevision < last {
		response := receive(ctx, watch)
		check(len(response.Events) == 1, "%d revisions in one response", len(response.Events))
		events = append(events, response.Events...)
	}
	fmt.Println("ok a large value and a burst")
	return events
}

// failover watches, writes and keeps a lease alive while each member is killed once.
func failover() {
	ctx, cancel := context.WithTimeout(context.Background(), 150*time.Second)
	defer cancel()
	_, err := clientv3.New(signedIn("wrong"))
	check(errors.Is(err, rpctypes.ErrAuthFailed), "a wrong password: %v", err)
	client := must(clientv3.New(signedIn(os.Getenv("APP_PASSWORD"))))
	defer client.Close()
	_, err = client.Put(ctx, "other", "x")
	check(errors.Is(err, rpctypes.ErrPermissionDenied), "a key of others: %v", err)

	prefix := "app/go/"
	first := must(client.Put(ctx, prefix+"first", "x"))
	watch := follow(ctx, client, prefix, first.Header.Revision)
	events := burst(ctx, client, prefix, watch)

	lease := must(client.Grant(ctx, 9))
	must(client.Put(ctx, prefix+"leased", "x", clientv3.WithLease(lease.ID)))
	beats := must(client.KeepAlive(ctx, lease.ID))
	var beat atomic.Int64
	go func() {
		for range beats {
			beat.Store(time.Now().UnixNano())
		}
	}()

	killed := make(chan error, 1)
	go func() {
		output, err := exec.Command(os.Getenv("KILL_ALL")).CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%w: %s", err, output)
		}
		killed <- err
	}()
	for count, alive := 0, true; alive; count++ {
		write(ctx, client, fmt.Sprint(prefix, count%10), "x")
		select {
		case err := <-killed:
			check(err == nil, "killing the members: %v", err)
			alive = false
		case <-time.After(20 * time.Millisecond):
		}
	}
	ended := time.Now().UnixNano()
	for beat.Load() < ended {
		check(ctx.Err() == nil, "no renewal of the lease after the last member came back")
		time.Sleep(20 * time.Millisecond)
	}
	check(must(client.TimeToLive(ctx, lease.ID)).TTL > 0, "the lease has ended")
	last := must(client.Revoke(ctx, lease.ID)).Header.Revision
	for events[len(events)-1].Kv.ModRevision < last {
		events = append(events, receive(ctx, watch).Events...)
	}

	// The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on.
	versions, revision := map[string]int64{}, int64(0)
	for _, event := range events {
		key := string(event.Kv.Key)
		check(event.Kv.ModRevision > revision, "revision %d after %d", event.Kv.ModRevision, revision)
		revision = event.Kv.ModRevision
		if event.Type == clientv3.EventTypeDelete {
			check(key == prefix+"leased" && revision == last, "%s was deleted at %d", key, revision)
			delete(versions, key)
			continue
		}
		versions[key]++
		check(event.Kv.Version == versions[key], "%s: version %d instead of %d", key, event.Kv.Version, versions[key])
	}
	kept := must(client.Get(ctx, prefix, clientv3.WithPrefix())).Kvs
	check(len(kept) == len(versions) && len(kept) > 0, "%d keys, but events of %d", len(kept), len(versions))
	for _, kv := range kept {
		check(kv.Version == versions[string(kv.Key)], "%s has version %d, but %d events", kv.Key, kv.Version, versions[string(kv.Key)])
	}
	fmt.Println("ok authentication, TLS, lease and watch, while each member was killed")
}
