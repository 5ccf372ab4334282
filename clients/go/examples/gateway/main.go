// Gateway serves the APIs of OpenAI and Anthropic, and lets prefixd choose each request's engine. Run any number of them.
// It authenticates no client.
package main

import (
	"cmp"
	"log"
	"net/http"
	"net/http/httputil"
	"os"
	"strings"
	"time"

	prefixd "prefixd.invalid/client"
)

func main() {
	address := cmp.Or(os.Getenv("GATEWAY_ADDR"), "127.0.0.1:8100")
	servers := cmp.Or(os.Getenv("PREFIXD_SERVER"), "127.0.0.1:9090")
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(servers, ",")})
	if err != nil {
		log.Fatal(err)
	}
	proxy := &httputil.ReverseProxy{
		Transport: &prefixd.Transport{Client: client},
		Rewrite:   func(*httputil.ProxyRequest) {}, // The transport sets the URL.
		ModifyResponse: func(response *http.Response) error {
			response.Header.Set("X-Engine", prefixd.ChoiceOf(response).Engine.GetReplicaId())
			return nil
		},
	}
	// The engines' other paths include their administration.
	for _, api := range []string{"chat/completions", "completions", "responses", "responses/", "messages", "messages/", "models", "audio/"} {
		http.Handle("/v1/"+api, proxy)
	}
	log.Println("serving at", address)
	log.Fatal((&http.Server{Addr: address, ReadHeaderTimeout: time.Minute}).ListenAndServe())
}
