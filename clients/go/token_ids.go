package prefixd

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"prefixd.invalid/client/inferencecache"
)

const (
	// tokenIDsField is the number of the field token_ids of a lookup.
	tokenIDsField = 9
	// Each id takes this many bytes, each with seven bits of the id.
	paddedVarintBytes = 3
	// Fewer ids aren't worth a copy of the request.
	minPaddedTokens = 256
)

// withEncodedTokenIDs returns a shallow copy of a lookup whose token ids are already encoded. Protobuf allows padded
// varints, and a fixed length needs no branch. A lookup with few or large ids is returned as it is.
func withEncodedTokenIDs(request *inferencecache.LookupRouteRequest) *inferencecache.LookupRouteRequest {
	ids := request.GetTokenIds()
	if len(ids) < minPaddedTokens {
		return request
	}
	size := paddedVarintBytes * len(ids)
	encoded := make([]byte, 0, protowire.SizeTag(tokenIDsField)+protowire.SizeBytes(size))
	encoded = protowire.AppendTag(encoded, tokenIDsField, protowire.BytesType)
	encoded = protowire.AppendVarint(encoded, uint64(size))
	var allBits uint32
	for _, id := range ids {
		allBits |= id
		encoded = append(encoded, byte(id)|0x80, byte(id>>7)|0x80, byte(id>>14))
	}
	if allBits>>(7*paddedVarintBytes) != 0 {
		return request
	}
	copied := &inferencecache.LookupRouteRequest{}
	request.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		if field.Number() != tokenIDsField {
			copied.ProtoReflect().Set(field, value)
		}
		return true
	})
	copied.ProtoReflect().SetUnknown(append(encoded, request.ProtoReflect().GetUnknown()...))
	return copied
}
