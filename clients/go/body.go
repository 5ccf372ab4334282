package prefixd

import (
	"bytes"
	"slices"
	"unicode/utf8"
)

const (
	// Length of the longest name of a model that the nodes accept.
	maxModelBytes = 1024
	// Least size of a string that is taken for a picture.
	minPictureBytes = 16 << 10
	// Bytes that a shortened picture keeps at each end.
	keptPictureBytes = 128
)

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

// modelOfForm returns the field "model" of a multipart form. It is empty if there is none.
func modelOfForm(body []byte) string {
	for _, name := range []string{`"model"`, "model"} {
		if start := bytes.Index(body, []byte("; name="+name+"\r\n")); start >= 0 {
			// Further headers of the field may follow.
			_, rest, _ := bytes.Cut(body[start:], []byte("\r\n\r\n"))
			model, _, _ := bytes.Cut(rest[:min(len(rest), maxModelBytes)], []byte("\r\n"))
			return string(bytes.ToValidUTF8(model, []byte("?")))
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

// shortenedBody shortens the last pictures of a body until it has at most maxBytes, or none is left. The beginning stays
// equal to that of the conversation's earlier turns.
func shortenedBody(body []byte, maxBytes int) []byte {
	size := len(body)
	if size <= maxBytes {
		return body
	}
	parts := bytes.Split(body, []byte(`"`))
	for i, part := range slices.Backward(parts) {
		if size > maxBytes && isPicture(part) {
			// Neither cut may be within an escape sequence.
			head, _, _ := bytes.Cut(part[:keptPictureBytes], []byte(`\`))
			parts[i] = slices.Concat(head, bytes.TrimLeft(part[len(part)-keptPictureBytes:], `\`))
			size -= len(part) - len(parts[i])
		}
	}
	return bytes.Join(parts, []byte(`"`))
}

// isPicture returns true if the bytes between two quotes look like base64, after a prefix such as "data:image/png;base64,".
func isPicture(part []byte) bool {
	isText := func(b byte) bool { return b >= utf8.RuneSelf }
	return len(part) >= minPictureBytes && !bytes.ContainsAny(part[keptPictureBytes:], " ,") && !slices.ContainsFunc(part, isText)
}
