// Package prefixd is a client of a prefixd cluster, which knows the prompt prefixes that inference engines have in their KV caches.
//
// A [Client] calls one node and, if that fails, the next one, until the timeout of the call. Requests and responses are those of the gRPC
// API, in the packages gateway and inferencecache. Gateways use a [Transport], or [Client.Choose]. Producers, which report
// what an engine has cached, use [Client.ReportEngine].
package prefixd

//go:generate ./generate.sh
