package main

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The history changes the keys under `busy`, and leaves those under `quiet` alone.
const busy, quiet = "/busy/", "/quiet/"

// A store describes the data and the history that precede the requests.
type store struct {
	seed                       uint64
	keys, keyBytes, valueBytes int
	// Otherwise, keys ascend with their numbers, and values are similar texts.
	randomKeys, randomValues bool
	versions, leases         int
	// The percentage of the busy keys, oldest first, that are deleted in the end.
	deleted int
	// Whether many short-lived keys come and go elsewhere, like Kubernetes' events.
	churns, compacts bool
	budgetMB         int
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func drawStore(seed uint64, bytes int) store {
	r := rand.New(rand.NewPCG(seed, 0))
	it := store{
		seed: seed, keyBytes: pick(r, 24, 60, 300, 1000), valueBytes: pick(r, 8, 8, 300, 4000, 4000, 100_000),
		randomKeys: pick(r, false, true), randomValues: pick(r, false, false, true),
		versions: pick(r, 1, 1, 3, 16), leases: pick(r, 0, 0, 1, 100), deleted: pick(r, 0, 30, 99),
		churns: pick(r, false, true), compacts: pick(r, false, false, false, true), budgetMB: pick(r, 288, 1536),
	}
	// Each row also costs about as much as 400 bytes, whatever its size.
	it.keys = max(8*sizeFactor, bytes/it.versions/(it.keyBytes+it.valueBytes+400))
	return it
}

func (it store) String() string {
	type fields store
	return strings.Trim(fmt.Sprintf("%+v", fields(it)), "{}")
}

// noise returns random bytes that depend only on the arguments.
func noise(bytes int, seeds ...any) []byte {
	var seed [32]byte
	copy(seed[:], fmt.Sprint(seeds...))
	out := make([]byte, bytes)
	rand.NewChaCha8(seed).Read(out)
	return out
}

func (it store) key(prefix string, n int) string {
	if it.randomKeys {
		return prefix + hex.EncodeToString(noise((it.keyBytes-len(prefix))/2, n))
	}
	return fmt.Sprintf("%s%0*d", prefix, it.keyBytes-len(prefix), n)
}

var words = strings.Fields("name labels spec image limits status type reason message path env port ready uid")

// value returns noise, or a text of which a tenth is the key's own, and a little the version's.
func (it store) value(n, version int) string {
	if it.randomValues {
		return string(noise(it.valueBytes, n, version))
	}
	form, own := rand.New(rand.NewPCG(0, 0)), rand.NewPCG(uint64(n), 1)
	text := fmt.Appendf(nil, "%d,", version)
	for field := 0; len(text) < it.valueBytes; field++ {
		if field%10 == 0 {
			text = fmt.Appendf(text, `"id":"%016x",`, own.Uint64())
		}
		text = append(text, `"`+pick(form, words...)+`":"`+pick(form, words...)+`",`...)
	}
	return string(text[:it.valueBytes])
}

func (it store) put(prefix string, n, version int) clientv3.Op {
	lease := clientv3.NoLease
	if it.leases > 0 {
		lease = clientv3.LeaseID(1 + n%it.leases)
	}
	return clientv3.OpPut(it.key(prefix, n), it.value(n, version), clientv3.WithLease(lease))
}

// write sends op(0) to op(count-1) in transactions of up to 128 operations or about 100 KB.
func (s *server) write(count int, op func(int) clientv3.Op) {
	for n := 0; n < count; {
		var ops []clientv3.Op
		for bytes := 0; n < count && len(ops) < 128 && bytes < 100_000; n++ {
			next := op(n)
			ops, bytes = append(ops, next), bytes+len(next.KeyBytes())+len(next.ValueBytes())
		}
		s.txn(nil, ops...)
	}
}

func (s *server) load() {
	for n := range int64(s.leases) {
		must(clientv3.RetryLeaseClient(s.Client).LeaseGrant(s, &pb.LeaseGrantRequest{ID: n + 1, TTL: 7200}))
	}
	s.write(s.keys/4, func(n int) clientv3.Op { return s.put(quiet, n, 0) })
	for version := range s.versions {
		s.write(s.keys, func(n int) clientv3.Op { return s.put(busy, n, version) })
		if version == 0 || s.compacts && version == s.versions/2 {
			s.old = s.revision
		}
	}
	s.write(s.keys*s.deleted/100, func(n int) clientv3.Op { return clientv3.OpDelete(s.key(busy, n)) })
	if s.churns {
		s.write(20_000, func(n int) clientv3.Op { return clientv3.OpPut(fmt.Sprint("/events/", n), "") })
		s.txn(nil, clientv3.OpDelete("/events/", clientv3.WithPrefix()))
	}
	if s.compacts {
		must(s.Compact(s, s.old, clientv3.WithCompactPhysical()))
	}
	// Each watcher reads up to this revision.
	s.txn(nil, s.put(busy, s.keys-1, s.versions), s.put(quiet, 0, s.versions))
}
