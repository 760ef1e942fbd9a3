package main

import (
	"context"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"net"
	"os"
	"os/exec"
	"syscall"
	"time"
	"unsafe"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A server is one member with its client. Its context ends if the process exits or hangs.
type server struct {
	context.Context
	*clientv3.Client
	store
	pid    int
	url    string
	stop   func()
	digest hash.Hash32
	// The oldest readable revision at which all keys exist, and that of the last write.
	old, revision int64
}

// A cost is what one server has spent on a request, including the background work that followed.
type cost struct {
	name           string
	seconds, bytes float64
	digest         uint32
	// The time until the last response.
	took time.Duration
}

func freeURL() string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	return "http://" + listener.Addr().String()
}

func newDirectory() string { return must(os.MkdirTemp(*directory, "data")) }

// start runs a server on the directory `data`, which its `stop` deletes.
func start(program string, plan store, data string) *server {
	url := freeURL()
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	process := exec.Command(program, "--data-dir", data, "--listen-peer-urls", freeURL(),
		"--listen-client-urls", url, "--advertise-client-urls", url, "--enable-pprof")
	// etcd ignores this variable.
	process.Env = append(os.Environ(), fmt.Sprint("ETCD_MEMORY_BUDGET_BYTES=", plan.budgetMB<<20))
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, process.Start())
	go func() { process.Wait(); cancel() }()
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()}))
	must(client.Get(ctx, "ready"))
	stop := func() {
		client.Close()
		process.Process.Kill()
		<-ctx.Done()
		os.RemoveAll(data)
	}
	return &server{Context: ctx, Client: client, store: plan, pid: process.Process.Pid, url: url, stop: stop,
		digest: crc32.NewIEEE()}
}

func (s *server) measure(it request) cost {
	s.digest.Reset()
	seconds, before, bytes := s.cpuSeconds(), s.writtenBytes(), 0.0
	begun := time.Now()
	for round := range it.rounds {
		it.send(round)
	}
	took, digest := time.Since(begun), s.digest.Sum32()
	// A short read is mostly noise, so take the mean of several. Both servers get equally many, so
	// that their caches are equally warm.
	repeats := 1.0
	for ; !it.writes && repeats < readRepeats; repeats++ {
		for round := range it.rounds {
			it.send(round)
		}
	}
	// The count of bytes includes sockets, so it says nothing about reads.
	if it.writes {
		s.settle()
		bytes = s.writtenBytes() - before
	}
	return cost{it.name, (s.cpuSeconds() - seconds) / repeats, bytes, digest, took}
}

// restore restores a backup with the tool beside `program`, and reads from the new member. etcd
// builds its index at the start, so the CPU time includes that. The duration is only the tool's.
func (s *server) restore(program string) cost {
	data, file := newDirectory(), must(os.CreateTemp(*directory, "backup"))
	defer os.Remove(file.Name())
	must(io.Copy(file, must(s.SnapshotWithVersion(s)).Snapshot))
	must(0, errors.Join(file.Sync(), file.Close()))
	tool, begun := exec.Command(program+"utl", "snapshot", "restore", file.Name(), "--data-dir", data), time.Now()
	must(tool.Output())
	took, restored := time.Since(begun), start(program, s.store, data)
	defer restored.stop()
	seconds := restored.cpuSeconds() + (tool.ProcessState.UserTime() + tool.ProcessState.SystemTime()).Seconds()
	read := restored.measure(request{rounds: 1, send: func(int) { restored.pages(busy, 50, clientv3.WithRev(0)) }})
	return cost{"restore", seconds, 0, read.digest, took}
}

// settle waits until the server has been nearly idle for longer than it delays a commit.
func (s *server) settle() {
	for range 30 {
		before := s.cpuSeconds()
		if time.Sleep(1200 * time.Millisecond); s.cpuSeconds()-before < 0.02 {
			return
		}
	}
}

func (s *server) cpuSeconds() float64 {
	var now syscall.Timespec
	// This is the clock that clock_getcpuclockid returns.
	clock := uintptr(^s.pid<<3 | 2)
	if _, _, err := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, clock, uintptr(unsafe.Pointer(&now)), 0); err != 0 {
		must(0, error(err))
	}
	return float64(now.Nano()) / 1e9
}

func (s *server) writtenBytes() (bytes float64) {
	text := must(os.ReadFile(fmt.Sprintf("/proc/%d/io", s.pid)))
	must(fmt.Sscanf(string(text), "rchar: %f\nwchar: %f", new(float64), &bytes))
	return bytes
}

// see adds parts of a response to the digest.
func (s *server) see(facts ...any) { fmt.Fprintln(s.digest, facts...) }

func (s *server) seeKeys(kvs ...*mvccpb.KeyValue) {
	for _, kv := range kvs {
		if kv != nil {
			s.digest.Write(kv.Key)
			s.digest.Write(kv.Value)
			s.see(kv.CreateRevision, kv.ModRevision, kv.Version)
		}
	}
}

func (s *server) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	response := must(s.Get(s, key, options...))
	s.see(response.Header.Revision, response.Count, response.More)
	s.seeKeys(response.Kvs...)
	return response
}

func (s *server) txn(compares []clientv3.Cmp, ops ...clientv3.Op) {
	response := must(s.Txn(s).If(compares...).Then(ops...).Commit())
	s.revision = response.Header.Revision
	s.see(s.revision, response.Succeeded)
	for _, it := range response.Responses {
		s.see(it.GetResponseRange().GetCount(), it.GetResponseDeleteRange().GetDeleted())
	}
}
