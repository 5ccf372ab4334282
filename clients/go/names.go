package prefixd

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"prefixd.invalid/client/gatewaypb"
)

// engineNames is a list of replica ids, URLs and HOST:PORT, by which a gateway allows or excludes engines. The rules are
// in docs/choose-reference.md.
type engineNames struct {
	names, addresses map[string]bool
}

func newEngineNames(names []string) engineNames {
	n := engineNames{map[string]bool{}, map[string]bool{}}
	for _, name := range names {
		n.names[name] = true
		if address := addressOfName(name); address != "" {
			n.addresses[address] = true
		}
	}
	return n
}

// allows returns true if a list of allowed engines has the engine.
func (n engineNames) allows(engine *gatewaypb.Engine) bool {
	return (hasUsableID(engine) && n.names[engine.ReplicaId]) || n.hasAddress(engine)
}

// excludes returns true if a list of excluded engines has the engine.
func (n engineNames) excludes(engine *gatewaypb.Engine) bool {
	return n.names[engine.ReplicaId] || n.hasAddress(engine)
}

func (n engineNames) hasAddress(engine *gatewaypb.Engine) bool {
	return len(n.addresses) > 0 && n.addresses[addressOfEngine(engine)]
}

// allowedEngines returns the known engines that are allowed, and the engines for which only an allowed name stands. As
// in a call to the nodes, an empty list is no limit. An unknown replica id stands for an engine only if no allowed
// engine is known.
func allowedEngines(known []*gatewaypb.Engine, allowed []string) (listed, unlisted []*gatewaypb.Engine) {
	if len(allowed) == 0 {
		return known, nil
	}
	names := newEngineNames(allowed)
	ids, addresses := map[string]bool{}, map[string]bool{}
	for _, engine := range known {
		if names.allows(engine) {
			listed = append(listed, engine)
			ids[engine.ReplicaId] = ids[engine.ReplicaId] || hasUsableID(engine)
			addresses[addressOfEngine(engine)] = true
		}
	}
	for _, name := range allowed {
		address := addressOfName(name)
		isNew := (address != "" && !addresses[address]) || (address == "" && len(listed) == 0)
		if name != "" && !ids[name] && isNew {
			unlisted = append(unlisted, &gatewaypb.Engine{ReplicaId: name, Url: urlOfName(name)})
			ids[name], addresses[address] = true, true
		}
	}
	return listed, unlisted
}

// withoutEngines returns a copy of the engines without the excluded ones.
func withoutEngines(engines []*gatewaypb.Engine, excluded []string) []*gatewaypb.Engine {
	return slices.DeleteFunc(slices.Clone(engines), newEngineNames(excluded).excludes)
}

// hasUsableID returns true if an engine can be allowed by its replica id. A producer chooses its id, so it can't pose
// as a URL.
func hasUsableID(engine *gatewaypb.Engine) bool {
	return engine.Url == "" || !strings.Contains(engine.ReplicaId, "://")
}

func addressOfEngine(engine *gatewaypb.Engine) string {
	return addressOfName(cmp.Or(engine.Url, engine.ReplicaId))
}

// urlOfName returns the base URL of an engine that is named by a URL or as HOST:PORT. It is empty for any other name.
func urlOfName(name string) string {
	if addressOfName(name) == "" {
		return ""
	}
	scheme, rest := splitURL(name)
	return scheme + "://" + rest
}

// splitURL returns the scheme of a name and its rest, without the /v1 that ends the base URL of an OpenAI client.
func splitURL(name string) (scheme, rest string) {
	scheme, rest, isURL := strings.Cut(name, "://")
	if !isURL {
		scheme, rest = "http", name
	}
	return scheme, strings.TrimRight(strings.TrimSuffix(strings.TrimRight(rest, "/"), "/v1"), "/")
}

// addressOfName returns the host, port and path of a URL or HOST:PORT, equal for its usual spellings. It is empty for
// any other name.
func addressOfName(name string) string {
	scheme, rest := splitURL(name)
	authority, _, _ := strings.Cut(rest, "/")
	path := rest[len(authority):]
	host, digits, _ := strings.CutLast(authority, ":")
	port, err := strconv.ParseUint(digits, 10, 16)
	// A replica id such as HOST:PORT/1 names one rank of an engine.
	if !strings.Contains(name, "://") && (path != "" || err != nil) {
		return ""
	}
	if err != nil {
		host, port = authority, 80
		if strings.EqualFold(scheme, "https") {
			port = 443
		}
	}
	if host = strings.ToLower(host); host == "localhost" {
		host = "127.0.0.1"
	}
	return host + ":" + strconv.FormatUint(port, 10) + path
}

func replicaIDs(engines []*gatewaypb.Engine) []string {
	var ids []string
	for _, engine := range engines {
		ids = append(ids, engine.ReplicaId)
	}
	return ids
}
