// The API server library of Kubernetes as a program that serves only custom resources. It has the
// same storage layer and watch cache as kube-apiserver. scripts/long/apiserver-check runs it.
//
// This is a module of its own, so that Kubernetes keeps the etcd client that it was released with,
// and does not change the dependencies of the reference etcd in ../go.mod.
package main

import (
	"os"

	"k8s.io/apiextensions-apiserver/pkg/cmd/server"
	"k8s.io/apiserver/pkg/server/signals"
	"k8s.io/component-base/cli"
)

func main() {
	command := server.NewServerCommand(signals.SetupSignalContext(), os.Stdout, os.Stderr)
	os.Exit(cli.Run(command))
}
