package prefixd

import "bytes"

// maxModelBytes is the length of the longest name of a model that the nodes accept.
const maxModelBytes = 1024

// modelOfBody returns the value of the top-level key "model" as it is written, without parsing the JSON. It is empty if
// there is none.
func modelOfBody(body []byte) string {
	depth := 0
	followsModel := false
	for i := 0; i < len(body); i++ {
		switch body[i] {
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		case ',':
			followsModel = false
		case '"':
			length := stringLength(body[i+1:])
			if length < 0 {
				return ""
			}
			text := body[i+1 : i+1+length]
			if followsModel && length <= maxModelBytes {
				return string(text)
			}
			followsModel = depth == 1 && string(text) == "model"
			i += length + 1
		}
	}
	return ""
}

// stringLength returns the position of the first quote that isn't escaped, or -1.
func stringLength(text []byte) int {
	for start := 0; ; {
		length := bytes.IndexByte(text[start:], '"')
		if length < 0 {
			return -1
		}
		quote := start + length
		backslashes := quote - len(bytes.TrimRight(text[:quote], `\`))
		if backslashes%2 == 0 {
			return quote
		}
		start = quote + 1
	}
}

// conversationStart returns the body up to the end of the first user message, which all turns of a conversation have
// in common. It is nil if there is no such message.
func conversationStart(body []byte) []byte {
	role := bytes.Index(body, []byte(`"user"`))
	if role < 0 {
		return nil
	}
	return body[:role+max(bytes.IndexByte(body[role:], '}'), 0)]
}
