// The capacity benchmark finds the largest load that one member sustains within a memory limit.
//
// The load comes from etcd's Go client over TLS, and grows by 25% per step until a request fails or
// is retried, a client reconnects, or the server dies. scripts/long/capacity runs it.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

var (
	limits    = flag.String("megabytes", "128,512", "the memory limits")
	only      = flag.String("only", "", "run only these workloads")
	check     = flag.Bool("check", false, "only check that each server carries a fixed load")
	isChild   = flag.Bool("child", false, "for internal use")
	directory = flag.String("directory", "", "a directory on a disk, with the files of jepsen/harness/certs")
)

func main() {
	flag.Parse()
	if flag.NArg() == 0 {
		log.Fatal("name at least one server")
	}
	if !*isChild {
		fmt.Print("| limit | workload |")
		for _, program := range flag.Args() {
			fmt.Printf(" %s |", filepath.Base(program))
		}
		fmt.Printf("\n|--:|---|%s\n", strings.Repeat("--:|", flag.NArg()))
	}
	searches := 0
	failures := 0
	for limit := range strings.SplitSeq(*limits, ",") {
		megabytes := must(strconv.Atoi(limit))
		for _, load := range workloads {
			if *only != "" && !slices.Contains(strings.Split(*only, ","), load.name) {
				continue
			}
			row := fmt.Sprintf("| %d MB | %s |", megabytes, load.name)
			for _, program := range flag.Args() {
				if *isChild {
					search(program, megabytes, load)
				}
				// Run each search in a child process that simply exits, because the Go client takes
				// minutes to close many watchers.
				child := exec.Command(os.Args[0], "-child", "-directory", *directory,
					"-megabytes", limit, "-only", load.name, fmt.Sprint("-check=", *check), program)
				child.Stderr = os.Stderr
				result, err := child.Output()
				searches++
				if err != nil {
					failures++
				}
				row += fmt.Sprintf(" %s |", result)
			}
			fmt.Println(row)
		}
	}
	if *check {
		fmt.Printf("%d of %d workloads fit into %s MB\n", searches-failures, searches, *limits)
	}
	if failures > 0 {
		os.Exit(1)
	}
}

// search prints the largest load that caused no error, and exits.
func search(program string, megabytes int, load workload) {
	size, most := load.first*megabytes/128, load.most
	if *check {
		size = load.checked * megabytes / 128
		most = size
	}
	member, carried, bound, code := start(program, megabytes), 0, "at least ", 0
	// A server without a limit would otherwise have to load the keys of every step.
	triesMost := !*check && load.restarts && most > connectionsMax
	if triesMost && member.verify(load.grow(member, 0, most)) == nil {
		carried = most
	}
	for ; carried < most; size = min(size+size/4, most) {
		if load.restarts && (carried > 0 || triesMost) {
			member.stop()
			for _, client := range append(member.clients, member.admin) {
				client.Close()
			}
			member = start(program, megabytes)
		}
		if err := member.verify(load.grow(member, carried, size)); err != nil {
			log.Printf("%s, %s, %d: %.300v", filepath.Base(program), load.name, size, err)
			if bound = ""; *check {
				code = 1
			}
			break
		}
		carried = size
	}
	member.stop()
	fmt.Print(bound, carried)
	os.Exit(code)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
