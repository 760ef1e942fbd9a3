package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

type request struct {
	name   string
	writes bool
	rounds int
	send   func(round int)
}

type option struct {
	name  string
	apply clientv3.OpOption
}

// drawRequests returns requests of each kind. Those that write come last.
func (s *server) drawRequests() (all []request) {
	r := rand.New(rand.NewPCG(s.seed, 1))
	read := func(name string, rounds int, send func(int)) { all = append(all, request{name, false, rounds, send}) }
	write := func(name string, rounds int, send func(int)) { all = append(all, request{name, true, rounds, send}) }
	none, prefix := option{"", func(*clientv3.Op) {}}, clientv3.WithPrefix()
	keysOnly, countOnly := option{", keys only", clientv3.WithKeysOnly()}, option{", count only", clientv3.WithCountOnly()}
	anyKey := func(round int) int { return round * 7919 % s.keys }

	for _, at := range []option{none, {" at an old revision", clientv3.WithRev(s.old)}} {
		read("get"+at.name, 300, func(round int) { s.get(s.key(busy, anyKey(round)), at.apply) })
		part := pick(r, none, keysOnly, countOnly, option{", changed keys", clientv3.WithMinModRev(s.old)})
		read("list"+at.name+part.name, 3, func(int) { s.get(busy, prefix, at.apply, part.apply) })
		area, limit := pick(r, busy, quiet), pick[int64](r, 50, 500)
		read(fmt.Sprint("pages of ", limit, " from ", area, at.name), 1, func(int) { s.pages(area, limit, at.apply) })
	}
	// Keys with equal sort values may come in any order, so only the value is compared.
	order := pick(r, none, option{" by creation", clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)},
		option{" from the end", clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)})
	read("first key"+order.name, 10, func(int) {
		response := must(s.Get(s, busy, prefix, clientv3.WithLimit(1), order.apply))
		s.see(response.Count, response.Kvs[0].CreateRevision)
	})
	read("128 counts", 1, func(int) {
		s.txn(nil, slices.Repeat([]clientv3.Op{clientv3.OpGet(quiet, prefix, countOnly.apply)}, 128)...)
	})
	previous := pick(r, none, option{" with previous values", clientv3.WithPrevKV()})
	read("history of a prefix"+previous.name, 1, func(int) { s.history(busy, prefix, previous.apply) })
	read("history of a quiet key", 1, func(int) { s.history(s.key(quiet, 0)) })
	read("backup", 1, func(int) { must(io.Copy(io.Discard, must(s.SnapshotWithVersion(s)).Snapshot)) })

	allExist := []clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(busy).WithPrefix(), ">", 0)}
	write("compare a prefix", 10, func(int) { s.txn(allExist, clientv3.OpPut("done", "")) })
	write("single puts", 300, func(round int) { must(s.Do(s, s.put(busy, anyKey(round), 100+round))) })
	write("add keys", 1, func(int) {
		s.write(s.keys/4, func(n int) clientv3.Op { return s.put(busy, s.keys+n, 0) })
	})
	if s.leases > 0 {
		write("revoke leases", min(s.leases, 30), func(round int) { must(s.Revoke(s, clientv3.LeaseID(round+1))) })
	} else {
		area := pick(r, busy, quiet)
		write("delete "+area, 1, func(int) { s.txn(nil, clientv3.OpDelete(area, prefix)) })
	}
	read("hash", 1, func(int) { s.see(must(s.HashKV(s, s.url, 0)).Hash) })
	write("compact", 1, func(int) { must(s.Compact(s, s.get("done").Header.Revision, clientv3.WithCompactPhysical())) })
	write("defragment", 1, func(int) { must(s.Defragment(s, s.url)) })
	return all
}

// pages reads the first 20 pages of a prefix.
func (s *server) pages(prefix string, limit int64, at clientv3.OpOption) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for from, page := prefix, 0; page < 20; page++ {
		response := s.get(from, end, clientv3.WithLimit(limit), at)
		if !response.More {
			return
		}
		from = string(response.Kvs[len(response.Kvs)-1].Key) + "\x00"
	}
}

// history reads the events from the old revision to the current one.
func (s *server) history(key string, options ...clientv3.OpOption) {
	ctx, cancel := context.WithCancel(s)
	defer cancel()
	for response := range s.Watch(ctx, key, append(options, clientv3.WithRev(s.old+1))...) {
		for _, event := range must(response.Events, response.Err()) {
			s.seeKeys(event.Kv, event.PrevKv)
			if event.Kv.ModRevision == s.revision {
				return
			}
		}
	}
	log.Panic("the watch has ended early")
}
