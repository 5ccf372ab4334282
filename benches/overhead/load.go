// Engines that answer at once, and clients for them. overhead.py and soak.py run both.
//
//	load engines PORT COUNT
//	load clients URL CONNECTIONS SECONDS PROMPT_BYTES ANSWER_TOKENS
//	load distinct URL CONNECTIONS REQUESTS
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand"
	"net/http"
	"os"
	"regexp"
	"sort"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const tokenInterval = 20 * time.Millisecond

var maxTokens = regexp.MustCompile(`"max_tokens":\s*(\d+)`)

var pages = map[string]string{
	"/health":    `{}`,
	"/version":   `{"version":"0.32.0"}`,
	"/v1/models": `{"object":"list","data":[{"id":"m","object":"model","owned_by":"vllm","root":"m","max_model_len":1000000}]}`,
	"/metrics":   "vllm:num_requests_running{engine=\"0\"} 0\nvllm:num_requests_waiting{engine=\"0\"} 0\nvllm:kv_cache_usage_perc{engine=\"0\"} 0\n",
}

func engine(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	if page, ok := pages[r.URL.Path]; ok {
		io.WriteString(w, page)
		return
	}
	if r.URL.Path != "/v1/chat/completions" && r.URL.Path != "/v1/completions" {
		http.NotFound(w, r)
		return
	}
	tokens := 1
	for _, end := range [][]byte{body[:min(200, len(body))], body[max(0, len(body)-2000):]} {
		if match := maxTokens.FindSubmatch(end); match != nil {
			tokens, _ = strconv.Atoi(string(match[1]))
		}
	}
	w.Header().Set("content-type", "text/event-stream")
	for token := range tokens {
		if token > 0 {
			w.(http.Flusher).Flush()
			time.Sleep(tokenInterval)
		}
		io.WriteString(w, `data: {"id":"chatcmpl-0123456789abcdef","object":"chat.completion.chunk","created":1800000000,"model":"m",`+
			`"choices":[{"index":0,"delta":{"content":" word"},"logprobs":null,"finish_reason":null}]}`+"\n\n")
	}
	io.WriteString(w, "data: [DONE]\n\n")
}

// clients prints the numbers of whole answers, failures and tokens, and the median duration.
func clients(url string, connections, seconds, promptBytes, answerTokens int) {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: connections}, Timeout: time.Minute}
	var lock sync.Mutex
	var group sync.WaitGroup
	var durations []time.Duration
	failed, end := 0, time.Now().Add(time.Duration(seconds)*time.Second)
	for range connections {
		group.Add(1)
		go func() {
			defer group.Done()
			// Each connection is a conversation: the same long beginning, and a new last message.
			text := make([]byte, promptBytes)
			for i := range text {
				text[i] = " abcde"[rand.Intn(6)]
			}
			time.Sleep(time.Duration(rand.Intn(answerTokens)) * tokenInterval / 8)
			for time.Now().Before(end) {
				body := fmt.Sprintf(`{"model":"m","max_tokens":%d,"stream":true,"messages":[{"role":"user","content":"%s"},`+
					`{"role":"assistant","content":"yes"},{"role":"user","content":"%d"}]}`, answerTokens, text, rand.Int())
				start, answer := time.Now(), []byte{}
				if response, err := client.Post(url+"/v1/chat/completions", "application/json", bytes.NewBufferString(body)); err == nil {
					answer, _ = io.ReadAll(response.Body)
					response.Body.Close()
				}
				lock.Lock()
				if bytes.Count(answer, []byte(" word")) == answerTokens {
					durations = append(durations, time.Since(start))
				} else {
					failed++
				}
				lock.Unlock()
			}
		}()
	}
	group.Wait()
	answers := len(durations)
	durations = append(durations, time.Hour)
	sort.Slice(durations, func(a, b int) bool { return durations[a] < durations[b] })
	json.NewEncoder(os.Stdout).Encode(map[string]int{
		"answers": answers, "failed": failed, "tokens": answers * answerTokens, "median_us": int(durations[answers/2].Microseconds()),
	})
}

// distinct sends chats that have nothing in common, and prints the number of failures.
func distinct(url string, connections, requests int) {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: connections}, Timeout: time.Minute}
	var group sync.WaitGroup
	var started, failed atomic.Int64
	for range connections {
		group.Add(1)
		go func() {
			defer group.Done()
			for started.Add(1) <= int64(requests) {
				body := fmt.Sprintf(`{"model":"m","max_tokens":1,"stream":true,"messages":[{"role":"user","content":"%d %d"}]}`,
					rand.Int(), rand.Int())
				var answer []byte
				if response, err := client.Post(url+"/v1/chat/completions", "application/json", bytes.NewBufferString(body)); err == nil {
					answer, _ = io.ReadAll(response.Body)
					response.Body.Close()
				}
				if !bytes.Contains(answer, []byte(" word")) {
					failed.Add(1)
				}
			}
		}()
	}
	group.Wait()
	fmt.Println(failed.Load())
}

func main() {
	number := func(i int) int { n, _ := strconv.Atoi(os.Args[i]); return n }
	if os.Args[1] == "clients" {
		clients(os.Args[2], number(3), number(4), number(5), number(6))
		return
	}
	if os.Args[1] == "distinct" {
		distinct(os.Args[2], number(3), number(4))
		return
	}
	for i := range number(3) {
		go http.ListenAndServe(fmt.Sprintf("127.0.0.1:%d", number(2)+i), http.HandlerFunc(engine))
	}
	select {}
}
