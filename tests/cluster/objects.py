"""The objects that the story adds to the cluster: engines, a gateway and clients."""

import copy
import pathlib

import yaml

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Ports of the gateway, by pool and by the kind of the engines' cluster. ISTIO is STRICT_DNS with the settings of Istio.
PORTS = {("llama", "STRICT_DNS"): 8000, ("llama", "ORIGINAL_DST"): 8001, ("llama", "ISTIO"): 8002,
         ("canary", "STRICT_DNS"): 8010, ("canary", "ORIGINAL_DST"): 8011}


def engines(pool, replicas, image):
    """Engines that would answer for some seconds before they are ready, and after they begin to terminate."""
    return yaml.safe_load_all(f"""
apiVersion: v1
kind: Service
metadata: {{ name: vllm-{pool} }}
spec: {{ clusterIP: None, selector: {{ app: vllm-{pool} }}, ports: [{{ port: 8000 }}] }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: vllm-{pool} }}
spec:
  replicas: {replicas}
  strategy: {{ rollingUpdate: {{ maxSurge: 100%, maxUnavailable: 0 }} }}
  minReadySeconds: 3
  selector: {{ matchLabels: {{ app: vllm-{pool} }} }}
  template:
    metadata: {{ labels: {{ app: vllm-{pool}, pool: {pool} }} }}
    spec:
      topologySpreadConstraints:
        - {{ maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, matchLabelKeys: [pod-template-hash],
            labelSelector: {{ matchLabels: {{ app: vllm-{pool} }} }} }}
      containers:
        - name: engine
          image: {image}
          args: [simulated-engine, --addr=0.0.0.0:8000, --no-sidecar, --model=llama]
          readinessProbe: {{ httpGet: {{ path: /health, port: 8000 }}, initialDelaySeconds: 6, periodSeconds: 2, timeoutSeconds: 5 }}
          lifecycle: {{ preStop: {{ sleep: {{ seconds: 8 }} }} }}
""")


def definition(group, kind, plural):
    """Stands in for the definition of a resource of another project."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
        "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                 "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]},
    }


def inference_pool(pool):
    return {
        "apiVersion": "inference.networking.k8s.io/v1", "kind": "InferencePool", "metadata": {"name": pool},
        "spec": {"selector": {"matchLabels": {"app": f"vllm-{pool}"}}, "targetPorts": [{"number": 8000}],
                 "endpointPickerRef": {"name": f"prefixd-pool-{pool}", "port": {"number": 9002}}},
    }


def pod(name, machine, container):
    return {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "nodeName": machine, "containers": [{"name": "main", **container}]},
    }


def reservation(machine):
    """An idle pod that requests most of a machine, so that the scheduler prefers other machines."""
    name = machine["metadata"]["name"]
    total = machine["status"]["allocatable"]
    requests = {"cpu": f"{int(total['cpu']) * 700}m", "memory": f"{int(total['memory'].removesuffix('Ki')) * 7 // 10}Ki"}
    return pod(f"reservation-{name}", name, {"image": "busybox:1.37.0", "command": ["sleep", "inf"], "resources": {"requests": requests}})


def idle_client(namespace, machine, image):
    """A pod in which the story runs commands. The image has no `sleep`, so a simulated engine keeps the pod alive."""
    idle = pod("client", machine, {"image": image, "args": ["simulated-engine", "--addr=127.0.0.1:8000", "--no-sidecar"]})
    idle["metadata"]["namespace"] = namespace
    return idle


def client(name, machine, url, pool):
    script = (ROOT / "tests/cluster/load.sh").read_text().replace("$(", "$$(")
    variables = [{"name": "URL", "value": url}, {"name": "POOL", "value": pool}]
    return pod(name, machine, {"image": "busybox:1.37.0", "command": ["sh", "-c", script], "env": variables})


def gateway(namespace, machine, image):
    """Envoy with the configuration of examples/envoy. It names the pool llama in metadata, and canary by its Service."""
    text = (ROOT / "examples/envoy/envoy.yaml").read_text()
    config = yaml.safe_load(text.replace("ADMIN_PORT", "9901").replace("127.0.0.1", "0.0.0.0"))
    (listener,), (of_engines, of_pickers) = config["static_resources"]["listeners"], config["static_resources"]["clusters"]

    def by_name(cluster, service, port):
        address = {"socket_address": {"address": f"{service}.{namespace}.svc.cluster.local", "port_value": port}}
        assignment = {"cluster_name": service, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]}
        dns = {"type": "STRICT_DNS", "dns_refresh_rate": "1s", "dns_lookup_family": "V4_ONLY"}
        return {**copy.deepcopy(cluster), **dns, "name": service, "load_assignment": assignment}

    pickers = {"llama": "prefixd-endpoint-picker", "canary": "prefixd-pool-canary"}
    clusters = [by_name(of_pickers, service, 9002) for service in pickers.values()]
    clusters += [by_name(of_engines, f"vllm-{pool}", 8000) for pool in pickers]
    keepalive = {key: copy.deepcopy(of_engines[key]) for key in ("upstream_bind_config", "upstream_connection_options")}
    clusters.append({"name": "named", "type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED", "connect_timeout": "1s", **keepalive,
                     "original_dst_lb_config": {"use_http_header": True, "http_header_name": "x-gateway-destination-endpoint"}})
    istio = yaml.safe_load((ROOT / "tests/engines/istio.yaml").read_text().replace("127.0.0.1", "0.0.0.0"))["static_resources"]
    # DNS stands in for Istio's discovery of endpoints. This cluster has neither health checks nor retries.
    istio_picker = istio["clusters"][1]
    del istio_picker["eds_cluster_config"]
    clusters.append({**by_name(istio_picker, pickers["llama"], 9002), "name": istio_picker["name"]})
    listeners = []
    for (pool, kind), port in PORTS.items():
        new = copy.deepcopy(istio["listeners"][0] if kind == "ISTIO" else listener)
        new["name"], new["address"]["socket_address"]["port_value"] = str(port), port
        manager = new["filter_chains"][0]["filters"][0]["typed_config"]
        host = manager["route_config"]["virtual_hosts"][0]
        headers = {"x-prefixd-engine": "%UPSTREAM_HOST%", "x-prefixd-reason": "%DYNAMIC_METADATA(prefixd:reason)%"}
        host["response_headers_to_add"] = [{"header": {"key": key, "value": value}} for key, value in headers.items()]
        for route in host["routes"]:
            route["route"]["cluster"] = "named" if kind == "ORIGINAL_DST" else f"vllm-{pool}"
            if kind == "ORIGINAL_DST":
                route["route"].pop("retry_policy", None)
        processor = manager["http_filters"][0]["typed_config"]
        service = processor["grpc_service"]
        service["envoy_grpc"]["cluster_name"] = pickers[pool]
        if kind == "ISTIO":
            processor["metadata_options"]["receiving_namespaces"]["untyped"].append("prefixd")
            service = host["routes"][0]["typed_per_filter_config"]["envoy.filters.http.ext_proc"]["overrides"]["grpc_service"]
        if pool == "llama":
            service["initial_metadata"] = [{"key": "x-prefixd-pool", "value": pool}]
        listeners.append(new)
    config["static_resources"] = {"listeners": listeners, "clusters": clusters}
    arguments = ["--concurrency", "1", "-l", "warn", "--disable-hot-restart", "--config-yaml", yaml.dump(config)]
    probe = {"httpGet": {"path": "/ready", "port": 9901}, "periodSeconds": 1}
    return pod("gateway", machine, {"image": image, "args": arguments, "readinessProbe": probe})
