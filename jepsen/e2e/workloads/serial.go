package main

import (
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const serialSeconds, inFlight = 5, 64

// etcd has one goroutine for each of these, or one for each connection.
var serialGoroutines = map[string]string{
	"apply": "schedule.(*fifo).run", "log": "(*raftNode).start.func1", "raft": "(*node).run",
	"serve: read": "(*http2Server).HandleStreams", "serve: write": "(*loopyWriter).run",
}

// compareSerialWork prints the CPU time for each request of the busiest thread or goroutine, which
// limits the rate on any number of cores. Puts may come from many connections, so the work of
// their connection does not count.
func compareSerialWork() {
	fmt.Println("| case | Mainstay's busiest thread | etcd's busiest goroutine | × |\n|---|--:|--:|--:|")
	for _, it := range []struct {
		name              string
		valueBytes, limit int
	}{{"small puts", 24, 0}, {"puts of 8 KB", 8000, 0}, {"gets", 300, 1}, {"lists of 100 × 8 KB", 8000, 100}} {
		if !regexp.MustCompile(*only).MatchString(it.name) {
			continue
		}
		var parts [2]string
		var micros [2]float64
		for side, profile := range []func(*server) func() map[string]float64{profileThreads, profileGoroutines} {
			plan := store{keys: 5000, keyBytes: 60, valueBytes: it.valueBytes, versions: 1, budgetMB: 1536}
			s := start(flag.Arg(side), plan, newDirectory())
			s.load()
			s.settle()
			ops := make([]clientv3.Op, s.keys-it.limit)
			for n := range ops {
				if ops[n] = s.put(busy, n, 1); it.limit == 1 {
					ops[n] = clientv3.OpGet(s.key(busy, n))
				} else if it.limit > 1 {
					ops[n] = clientv3.OpGet(s.key(busy, n), clientv3.WithRange(s.key(busy, n+it.limit)))
				}
			}
			var seconds func() map[string]float64
			requests := s.repeatDuring(ops, func() { seconds = profile(s) })
			for part, spent := range seconds() {
				isSerial := it.limit > 0 || !strings.HasPrefix(part, "serve")
				if each := 1e6 * spent / requests; isSerial && each > micros[side] {
					parts[side], micros[side] = part, each
				}
			}
			s.stop()
		}
		fmt.Printf("| %s | %.1f µs (%s) | %.1f µs (%s) | **%.2f** |\n",
			it.name, micros[0], parts[0], micros[1], parts[1], micros[1]/micros[0])
	}
}

// repeatDuring sends `ops` concurrently until `wait` returns, and counts the requests.
func (s *server) repeatDuring(ops []clientv3.Op, wait func()) float64 {
	var sent atomic.Int64
	var isOver atomic.Bool
	var senders sync.WaitGroup
	for range inFlight {
		senders.Go(func() {
			for !isOver.Load() {
				must(s.Do(s, ops[int(sent.Add(1))*7919%len(ops)]))
			}
		})
	}
	time.Sleep(time.Second)
	before := sent.Load()
	wait()
	isOver.Store(true)
	senders.Wait()
	return float64(sent.Load() - before)
}

// profileThreads watches Mainstay, and returns a function for the CPU seconds of each thread.
func profileThreads(s *server) func() map[string]float64 {
	seconds := map[string]float64{}
	add := func(sign float64) {
		for _, task := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*", s.pid))) {
			comm, _ := os.ReadFile(task + "/comm")
			stat, err := os.ReadFile(task + "/schedstat")
			name := strings.TrimSpace(string(comm))
			// These are pools, which grow with the number of cores.
			if err != nil || name == "parallel" || strings.HasPrefix(name, "chunks") {
				continue
			} else if filepath.Base(task) == fmt.Sprint(s.pid) {
				name = "serve"
			}
			nanos := strings.Fields(string(stat))[0]
			seconds[name] += sign * must(strconv.ParseFloat(nanos, 64)) / 1e9
		}
	}
	add(-1)
	time.Sleep(serialSeconds * time.Second)
	add(1)
	return func() map[string]float64 { return seconds }
}

// profileGoroutines does the same for etcd, with Go's profiler.
func profileGoroutines(s *server) func() map[string]float64 {
	file := must(os.CreateTemp(*directory, "profile"))
	must(io.Copy(file, must(http.Get(fmt.Sprint(s.url, "/debug/pprof/profile?seconds=", serialSeconds))).Body))
	return func() map[string]float64 {
		seconds := map[string]float64{}
		top := must(exec.Command("go", "tool", "pprof", "-top", "-unit=ms", file.Name()).Output())
		for line := range strings.Lines(string(top)) {
			for part, function := range serialGoroutines {
				if strings.HasSuffix(line, function+"\n") {
					seconds[part] = must(time.ParseDuration(strings.Fields(line)[3])).Seconds()
				}
			}
		}
		return seconds
	}
}
