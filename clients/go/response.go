package prefixd

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/http"
	"regexp"
	"slices"
	"strings"
)

const (
	// The part of a line that is examined, the largest usage, and the end of the body that is always kept.
	keptBytes = 4 << 10
	// The body is searched for a usage whenever this much has arrived.
	windowBytes = 16 << 10
)

var (
	// Types of the events that an engine sends before the prefill.
	preamble          = []any{"response.created", "response.queued", "response.in_progress", "message_start", "ping"}
	responseIDPattern = regexp.MustCompile(`"id"\s*:\s*"(resp_[!#-~]{1,123})"`)
)

// responseReader finds the first token, the id, the usage and a late error in a body with a successful status. It does
// no IO, and its memory is bounded. Chunks may end anywhere.
type responseReader struct {
	hasFirstToken bool
	responseID    string
	usage         Usage

	isStream, hasEvents, isResponsesAPI bool
	head, line, window                  []byte
}

func newResponseReader(path string, header http.Header) *responseReader {
	contentType := header.Get("Content-Type")
	isEvents := strings.HasPrefix(contentType, "text/event-stream")
	return &responseReader{
		isStream:       isEvents || strings.HasPrefix(contentType, "application/x-ndjson"),
		hasEvents:      isEvents && cmp.Or(header.Get("Content-Encoding"), "identity") == "identity",
		isResponsesAPI: strings.HasSuffix(strings.TrimRight(path, "/"), "/responses"),
	}
}

func (r *responseReader) read(chunk []byte) {
	if r.isResponsesAPI && r.responseID == "" && len(r.head) < keptBytes {
		r.head = appendKept(r.head, chunk)
		if found := responseIDPattern.FindSubmatch(r.head); found != nil {
			r.responseID = string(found[1])
		}
	}
	if r.isStream && !r.hasFirstToken && len(chunk) > 0 {
		r.hasFirstToken = !r.hasEvents || r.hasToken(chunk)
	}
	r.window = append(r.window, chunk...)
	if len(r.window) > windowBytes {
		r.readUsages()
		r.window = slices.Delete(r.window, 0, len(r.window)-keptBytes)
	}
}

// finish completes the usage. It returns whether the answer has ended, and the status of an error in a stream, or 0.
func (r *responseReader) finish() (hasEnded bool, errorStatus int) {
	r.readUsages()
	hasUsage := r.usage.PromptTokens > 0
	if !r.hasEvents {
		return hasUsage, 0
	}
	tail := bytes.TrimSpace(r.window[max(len(r.window)-keptBytes, 0):])
	// In the Responses API, only the last event has a usage.
	hasEnded = r.isResponsesAPI && hasUsage || bytes.Contains(tail, []byte(`"message_stop"`)) || bytes.HasSuffix(tail, []byte("[DONE]"))
	if bytes.Contains(tail, []byte(`"response.failed"`)) {
		return hasEnded, http.StatusInternalServerError
	}
	for line := range bytes.Lines(tail) {
		if bytes.Contains(line, []byte(`"error"`)) {
			errorStatus = max(errorStatus, statusOfError(parseEvent(line)))
		}
	}
	return hasEnded, errorStatus
}

func (r *responseReader) hasToken(chunk []byte) bool {
	for part := range bytes.Lines(chunk) {
		r.line = appendKept(r.line, part)
		if bytes.HasSuffix(part, []byte("\n")) {
			if bytes.HasPrefix(r.line, []byte("data:")) && r.isToken(parseEvent(r.line)) {
				return true
			}
			r.line = r.line[:0]
		}
	}
	return false
}

func (r *responseReader) isToken(event map[string]any) bool {
	if len(event) == 0 {
		// The line is too long to parse, or is [DONE]. The first events of the Responses API repeat the instructions and the tools.
		return !r.isResponsesAPI && bytes.ContainsRune(r.line, '{')
	}
	if slices.Contains(preamble, event["type"]) || statusOfError(event) != 0 {
		return false
	}
	choices, _ := event["choices"].([]any)
	if len(choices) != 1 {
		return true
	}
	choice, _ := choices[0].(map[string]any)
	delta, _ := choice["delta"].(map[string]any)
	for name, value := range delta {
		if name != "role" && value != nil && value != "" {
			return true
		}
	}
	return delta["role"] == nil
}

// readUsages reads all usages in the window. The Messages API has the prompt in its first event, and the output in its last.
func (r *responseReader) readUsages() {
	type details struct {
		Cached *uint32 `json:"cached_tokens"`
	}
	for rest, found := r.window, true; ; {
		if _, rest, found = bytes.Cut(rest, []byte(`"usage"`)); !found {
			return
		}
		value := bytes.TrimLeft(rest[:min(len(rest), keptBytes)], ": \t\r\n")
		var usage struct {
			Prompt        uint32  `json:"prompt_tokens"`
			PromptDetails details `json:"prompt_tokens_details"`
			Completion    *uint32 `json:"completion_tokens"`
			Input         uint32  `json:"input_tokens"`
			InputDetails  details `json:"input_tokens_details"`
			CacheRead     *uint32 `json:"cache_read_input_tokens"`
			CacheCreation uint32  `json:"cache_creation_input_tokens"`
			Output        *uint32 `json:"output_tokens"`
		}
		if !bytes.HasPrefix(value, []byte("{")) || json.NewDecoder(bytes.NewReader(value)).Decode(&usage) != nil {
			continue
		}
		// The Messages API counts the cached tokens separately.
		if prompt := cmp.Or(usage.Prompt, usage.Input+usage.CacheCreation+*cmp.Or(usage.CacheRead, new(uint32))); prompt > 0 {
			r.usage.PromptTokens = prompt
			r.usage.CachedTokens = cmp.Or(usage.PromptDetails.Cached, usage.InputDetails.Cached, usage.CacheRead)
		}
		r.usage.OutputTokens = cmp.Or(usage.Completion, usage.Output, r.usage.OutputTokens)
	}
}

// parseEvent returns the fields of a line of data; none if it has no JSON object.
func parseEvent(line []byte) (event map[string]any) {
	if json.Unmarshal(bytes.TrimPrefix(line, []byte("data:")), &event) != nil {
		return nil
	}
	return event
}

// statusOfError returns the HTTP status that corresponds to an error event; 0 for other events.
func statusOfError(event map[string]any) int {
	fields, _ := event["error"].(map[string]any)
	if event["error"] == nil {
		if event["type"] != "error" && event["object"] != "error" {
			return 0
		}
		fields = event
	}
	if code, _ := fields["code"].(float64); code >= 400 && code < 600 {
		return int(code)
	}
	if fields["type"] == "invalid_request_error" {
		return http.StatusBadRequest
	}
	return http.StatusInternalServerError
}

// appendKept appends up to a total of keptBytes.
func appendKept(buffer, more []byte) []byte {
	return append(buffer, more[:min(len(more), keptBytes-len(buffer))]...)
}
