package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// The deadline of each request.
const deadline = 30 * time.Second

// A member is a server in a cgroup, with its clients. Its context is canceled by the first error.
type member struct {
	context.Context
	fail              context.CancelCauseFunc
	process           *exec.Cmd
	ended             chan struct{}
	url, cgroup, data string
	tls               *tls.Config
	admin             *clientv3.Client
	clients           []*clientv3.Client
	// The watchers of the key "config".
	watchers []clientv3.WatchChan
}

func freeAddress() string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	return listener.Addr().String()
}

// newCgroup creates a cgroup of version 1 or 2 without swap.
func newCgroup(megabytes int) string {
	root, limit, swap := "/sys/fs/cgroup", "memory.max", "memory.swap.max"
	if _, err := os.Stat(root + "/cgroup.controllers"); err != nil {
		root, limit, swap = root+"/memory", "memory.limit_in_bytes", "memory.swappiness"
	}
	path := must(os.MkdirTemp(root, "capacity"))
	must(0, os.WriteFile(filepath.Join(path, limit), []byte(strconv.Itoa(megabytes<<20)), 0))
	// A kernel without swap lacks this file.
	_ = os.WriteFile(filepath.Join(path, swap), []byte("0"), 0)
	return path
}

func start(program string, megabytes int) *member {
	file := func(name string) string { return filepath.Join(*directory, name) }
	address := freeAddress()
	m := &member{
		url:    "https://" + address,
		cgroup: newCgroup(megabytes),
		data:   must(os.MkdirTemp(*directory, "data")),
		tls:    &tls.Config{RootCAs: x509.NewCertPool()},
		ended:  make(chan struct{}),
	}
	m.Context, m.fail = context.WithCancelCause(context.Background())
	m.tls.RootCAs.AppendCertsFromPEM(must(os.ReadFile(file("ca.crt"))))
	m.process = exec.Command("sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, m.cgroup,
		program, "--data-dir", m.data, "--listen-peer-urls", "http://"+freeAddress(),
		"--listen-client-urls", m.url, "--advertise-client-urls", m.url, "--bcrypt-cost", "4",
		"--cert-file", file("server.crt"), "--key-file", file("server.key"))
	m.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, m.process.Start())
	go func() {
		m.fail(fmt.Errorf("the server has ended: %v", m.process.Wait()))
		close(m.ended)
	}()
	for m.Err() == nil {
		if socket, err := tls.Dial("tcp", address, m.tls); err == nil {
			socket.Close()
			break
		}
		time.Sleep(50 * time.Millisecond)
	}
	m.admin = must(m.connect(""))
	must(0, m.verify(nil))
	return m
}

func (m *member) stop() {
	m.fail(nil)
	m.process.Process.Kill()
	<-m.ended
	os.Remove(m.cgroup)
	os.RemoveAll(m.data)
}

// connect creates a client that fails the member on any error or reconnect, which the client's own
// retries would otherwise hide.
func (m *member) connect(user string) (*clientv3.Client, error) {
	var opened sync.Map
	once := func(what string) {
		if _, again := opened.LoadOrStore(what, true); again {
			m.fail(errors.New("a client had to reopen " + what))
		}
	}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		once("its connection")
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	call := func(ctx context.Context, method string, request, response any, to *grpc.ClientConn,
		next grpc.UnaryInvoker, options ...grpc.CallOption) error {
		ctx, cancel := context.WithTimeout(ctx, deadline)
		defer cancel()
		err := next(ctx, method, request, response, to, options...)
		if err != nil {
			m.fail(fmt.Errorf("%s: %w", method, err))
		}
		return err
	}
	stream := func(ctx context.Context, kind *grpc.StreamDesc, to *grpc.ClientConn, method string,
		next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		once(method)
		return next(ctx, kind, to, method, options...)
	}
	return clientv3.New(clientv3.Config{
		Endpoints: []string{m.url}, TLS: m.tls, Context: m, Logger: zap.NewNop(),
		Username: user, Password: user,
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial),
			grpc.WithChainUnaryInterceptor(call), grpc.WithChainStreamInterceptor(stream)},
	})
}

// each calls work for every number in [from, to), using the given number of goroutines.
func (m *member) each(from, to, workers int, work func(int) error) error {
	var next atomic.Int64
	var all sync.WaitGroup
	next.Store(int64(from))
	for range workers {
		all.Go(func() {
			for n := int(next.Add(1)) - 1; n < to && m.Err() == nil; n = int(next.Add(1)) - 1 {
				timer := time.AfterFunc(deadline, func() { m.fail(context.DeadlineExceeded) })
				if err := work(n); err != nil {
					m.fail(err)
				}
				timer.Stop()
			}
		})
	}
	done := make(chan struct{})
	go func() { all.Wait(); close(done) }()
	select {
	case <-done:
	case <-m.Done():
	}
	return context.Cause(m)
}

// verify checks, after a step that returned err, that the member still accepts a write and delivers
// its event to every watcher.
func (m *member) verify(err error) error {
	if err == nil {
		_, err = m.admin.Put(m, "config", "")
	}
	if err != nil {
		m.fail(err)
	}
	return m.each(0, len(m.watchers), 1, func(n int) error {
		if response := <-m.watchers[n]; len(response.Events) != 1 {
			return fmt.Errorf("a watcher got no event: %v", response.Err())
		}
		return nil
	})
}
