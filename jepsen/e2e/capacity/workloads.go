package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Bounded by the file descriptors and ports that the benchmark itself needs.
const connectionsMax = 16000

type workload struct {
	name string
	// The initial size and the size for -check (both per 128 MB of memory), and the maximum size.
	first, checked, most int
	// Whether each step gets a new member.
	restarts bool
	// Raises the load from one size to the next.
	grow func(m *member, from, to int) error
}

var workloads = []workload{
	{"connections", 300, 900, connectionsMax, false, connections},
	{"watchers", 20000, 60000, 1000000, false, watchers},
	{"leases", 30000, 50000, 2000000, false, leases},
	{"sessions", 300, 900, connectionsMax, false, sessions},
	{"lists", 50, 500, connectionsMax, false, lists},
	{"logins", 300, 500, connectionsMax, true, logins},
	{"deletion", 30000, 60000, 2000000, true, deletion(0)},
	{"long-keys", 4000, 20000, 400000, true, deletion(1000)},
}

// join adds clients until there are `to`, and calls work once for each new one.
func (m *member) join(to, workers int, user string, work func(int, *clientv3.Client) error) error {
	from := len(m.clients)
	m.clients = append(m.clients, make([]*clientv3.Client, to-from)...)
	return m.each(from, to, workers, func(n int) (err error) {
		if m.clients[n], err = m.connect(user); err != nil {
			return err
		}
		return work(n, m.clients[n])
	})
}

func (m *member) get(_ int, client *clientv3.Client) error {
	_, err := client.Get(m, "config")
	return err
}

func (m *member) watch(client *clientv3.Client, key string) (clientv3.WatchChan, error) {
	watcher := client.Watch(context.Background(), key, clientv3.WithCreatedNotify())
	if response := <-watcher; !response.Created || response.Canceled {
		return nil, fmt.Errorf("a watcher was not created: %v", response.Err())
	}
	return watcher, nil
}

// fill writes keys with random values under "/keys/", appending padding random bytes to each key.
func (m *member) fill(keys, padding, valueBytes int) error {
	return m.each(0, (keys+99)/100, 4, func(batch int) error {
		var puts []clientv3.Op
		for n := batch * 100; n < min(keys, (batch+1)*100); n++ {
			random := make([]byte, padding+valueBytes)
			rand.Read(random)
			key := fmt.Sprintf("/keys/%016d%s", n, random[:padding])
			puts = append(puts, clientv3.OpPut(key, string(random[padding:])))
		}
		_, err := m.admin.Txn(m).Then(puts...).Commit()
		return err
	})
}

// Each client has a connection with one watcher, as kube-apiserver has for each resource.
func connections(m *member, from, to int) error {
	m.watchers = append(m.watchers, make([]clientv3.WatchChan, to-from)...)
	return m.join(to, 16, "", func(n int, client *clientv3.Client) (err error) {
		m.watchers[n], err = m.watch(client, "config")
		return err
	})
}

// A few clients watch many different keys.
func watchers(m *member, from, to int) error {
	return errors.Join(m.join(16, 16, "", m.get), m.each(from, to, 64, func(n int) error {
		_, err := m.watch(m.clients[n%16], fmt.Sprintf("/keys/%016d", n))
		return err
	}))
}

func leases(m *member, from, to int) error {
	return m.each(from, to, 256, func(int) error {
		_, err := m.admin.Grant(m, 3600)
		return err
	})
}

// Each client has a connection, and renews a lease with one key.
func sessions(m *member, _, to int) error {
	return m.join(to, 16, "", func(n int, client *clientv3.Client) error {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(30))
		if err != nil {
			return err
		}
		go func() {
			<-session.Done()
			m.fail(errors.New("a session has ended"))
		}()
		_, err = client.Put(m, fmt.Sprint("/sessions/", n), "", clientv3.WithLease(session.Lease()))
		return err
	})
}

// All clients concurrently list the same 240 KB, each on its own connection.
func lists(m *member, from, to int) (err error) {
	const keys = 1000
	if from == 0 {
		err = m.fill(keys, 0, 200)
	}
	return errors.Join(err, m.join(to, 16, "", m.get), m.each(0, to, to, func(n int) error {
		list, err := m.clients[n].Get(m, "/keys/", clientv3.WithPrefix())
		if err == nil && len(list.Kvs) != keys {
			return fmt.Errorf("a list has %d keys", len(list.Kvs))
		}
		return err
	}))
}

// All clients connect and log in concurrently.
func logins(m *member, _, to int) (err error) {
	must(m.admin.UserAdd(m, "root", "root"))
	must(m.admin.RoleAdd(m, "root"))
	must(m.admin.UserGrantRole(m, "root", "root"))
	must(m.admin.AuthEnable(m))
	m.admin.Close()
	m.admin = must(m.connect("root"))
	return m.join(to, to, "root", m.get)
}

// One request deletes all keys, and a physical compaction then forces the deletion into the store.
func deletion(padding int) func(*member, int, int) error {
	return func(m *member, _, to int) error {
		if err := m.fill(to, padding, 30); err != nil {
			return err
		}
		response, err := m.admin.Delete(m, "/keys/", clientv3.WithPrefix())
		if err != nil {
			return err
		} else if response.Deleted != int64(to) {
			return fmt.Errorf("%d keys were deleted", response.Deleted)
		}
		_, err = m.admin.Compact(m, 2, clientv3.WithCompactPhysical())
		return err
	}
}
