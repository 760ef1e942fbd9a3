// Command workloads searches for requests that cost Mainstay more than etcd.
//
// A seed decides a store (store.go) and the options of each kind of request (requests.go). Both
// servers run them at two sizes, one after the other. There is only one request in flight, so
// their revisions, responses and hashes must be equal.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"log"
	"os"
	"regexp"
	"slices"
)

var (
	from      = flag.Uint64("from", 1, "the first seed")
	seeds     = flag.Uint64("seeds", 1, "the number of seeds")
	only      = flag.String("only", "", "run only the requests whose names match this expression")
	megabytes = flag.Int("megabytes", 80, "the size of the larger store's history")
	serial    = flag.Bool("serial", false, "measure the work that cannot use more cores instead")
	directory = flag.String("directory", "", "a directory on a disk")
)

const (
	// The larger store has so many times the keys of the smaller one.
	sizeFactor  = 4
	readRepeats = 3
	// The summary counts the workloads above this ratio of CPU times.
	costlyRatio = 1.5
	// Durations and bytes below these are mostly noise, so they are rounded up.
	secondsMin, bytesMin = 0.01, 1 << 20
)

// A result compares one workload on the larger store. Above 1, etcd wins.
type result struct {
	name             string
	cpu, bytes, took float64
	// The ratio of CPU times, divided by that on the smaller store.
	growth float64
}

func main() {
	flag.Parse()
	if flag.NArg() != 2 {
		log.Fatal("name two programs: Mainstay, and then etcd")
	}
	if *serial {
		compareSerialWork()
		return
	}
	var results []result
	differences := 0
	for seed := *from; seed < *from+*seeds; seed++ {
		large := drawStore(seed, *megabytes<<20)
		small := large
		small.keys /= sizeFactor
		fmt.Printf("%v\n", large)
		before, wrongBefore := compare(small)
		after, wrong := compare(large)
		differences += wrongBefore + wrong
		for at, it := range after {
			it.growth = it.cpu / before[at].cpu
			fmt.Printf("  CPU %6.2f  written %5.2f  growth %5.2f  duration %5.2f  %s\n",
				it.cpu, it.bytes, it.growth, it.took, it.name)
			results = append(results, it)
		}
	}
	printWorst("CPU time", results, func(it result) float64 { return it.cpu })
	printWorst("bytes written", results, func(it result) float64 { return it.bytes })
	printWorst("growth", results, func(it result) float64 { return it.growth })
	cheaper, costly := 0, 0
	for _, it := range results {
		if it.cpu < 1 {
			cheaper++
		} else if it.cpu > costlyRatio {
			costly++
		}
	}
	if len(results) == 0 {
		log.Fatal("no workload has run")
	}
	fmt.Printf("\n%d workloads: %d need less CPU time than etcd, and %d over %v times as much\n",
		len(results), cheaper, costly, costlyRatio)
	fmt.Printf("%d workloads at two sizes, %d with different responses\n", len(results), differences)
	if differences > 0 {
		os.Exit(1)
	}
}

// compare returns the ratios of all workloads on a store, and how many had different responses.
func compare(plan store) (results []result, differences int) {
	ours, theirs := run(flag.Arg(0), plan), run(flag.Arg(1), plan)
	for at, a := range ours {
		b, name := theirs[at], fmt.Sprintf("seed %d, %s", plan.seed, a.name)
		if a.digest != b.digest {
			fmt.Printf("DIFFERENT responses with %d keys: %s\n", plan.keys, name)
			differences++
		}
		results = append(results, result{
			name:  name,
			cpu:   a.seconds / b.seconds,
			took:  max(a.took.Seconds(), secondsMin) / max(b.took.Seconds(), secondsMin),
			bytes: max(a.bytes, bytesMin) / max(b.bytes, bytesMin),
		})
	}
	return results, differences
}

func run(program string, plan store) []cost {
	s := start(program, plan, newDirectory())
	defer s.stop()
	costs := []cost{s.measure(request{"load", true, 1, func(int) { s.load() }})}
	if regexp.MustCompile(*only).MatchString("restore") {
		costs = append(costs, s.restore(program))
	}
	for _, it := range s.drawRequests() {
		if regexp.MustCompile(*only).MatchString(it.name) {
			costs = append(costs, s.measure(it))
		}
	}
	return costs
}

func printWorst(title string, results []result, ratio func(result) float64) {
	fmt.Printf("\nThe worst by %s:\n", title)
	slices.SortStableFunc(results, func(a, b result) int { return cmp.Compare(ratio(b), ratio(a)) })
	for _, it := range results[:min(5, len(results))] {
		fmt.Printf("%8.2f  %s\n", ratio(it), it.name)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
