#!/usr/bin/env python3
"""Follows the chart's guide under load, in a new namespace of the cluster that the kubeconfig names. See README.md."""

import argparse
import collections
import concurrent.futures
import contextlib
import datetime
import glob
import json
import os
import re
import subprocess
import tempfile
import threading
import time

import objects

RUNBOOK = (objects.ROOT / "deploy/statefulset/README.md").read_text()
NODES = "app.kubernetes.io/instance=prefixd,app.kubernetes.io/component=node"
# Time for the news of a pod to reach the nodes and Envoy.
DELAY = 3
# The ids that OpenShift would give a pod. The image doesn't know this user.
USER = 1000680000
ARBITRARY_USER = f"podSecurityContext.runAsUser={USER},podSecurityContext.runAsGroup=0,podSecurityContext.fsGroup={USER}"
# The flags of the guide's first lookup.
FIRST_CALL = "--model llama --blocks 0a01,0a02 --block-tokens 64"
UPGRADE = "helm upgrade prefixd deploy/statefulset --reset-then-reuse-values"
ZONE = "topology.kubernetes.io/zone"
Request = collections.namedtuple("Request", "client pool start end turn status engine reason cached error")


def run(*command, stdin=None, check=True):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, cwd=objects.ROOT, timeout=1200)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout if check else done.stdout + done.stderr


def kubectl(line, **options):
    return run("kubectl", *line.split(), **options)


def apply(*items, **options):
    return kubectl("apply -f -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}), **options)


def on_node(number, line, **options):
    return kubectl(f"exec prefixd-{number} -- prefixd {line}", **options)


def of_nodes(field):
    return kubectl(f"get pods -l {NODES} -o jsonpath={{.items[*].{field}}}").split()


def every_node_matches(flags):
    return all("PREFIX_MATCH" in on_node(number, f"lookup --server 127.0.0.1:9090 {flags}", check=False) for number in range(3))


def leader():
    status = json.loads(on_node(0, "ctl --json member list"))
    return next(one["name"] for one in status["members"] if one["node_id"] == status["leader"])


def define(group, kind, plural):
    if f"{plural}.{group}" not in kubectl("get crd -o name"):
        apply(objects.definition(group, kind, plural))
        kubectl(f"wait --for=condition=Established crd/{plural}.{group}")


def wait_until(what, condition, seconds=120):
    deadline = time.time() + seconds
    while not condition():
        assert time.time() < deadline, f"not within {seconds} s: {what}"
        time.sleep(0.5)


class Story:
    def __init__(self, args, namespace):
        self.args, self.namespace, self.clients = args, namespace, {}
        # The values so far, if there is no Helm release to remember them.
        self.values = ""
        self.client_namespace = f"{namespace}-gateway"
        self.server = f"prefixd-grpc.{namespace}.svc:9090"
        machines = json.loads(kubectl("get nodes -o json"))["items"]
        self.machine = next(one["metadata"]["name"] for one in machines if not one["spec"].get("taints"))
        self.machines = machines
        self.directory = tempfile.TemporaryDirectory()
        self.repository, tag = args.image.rsplit(":", 1)
        self.package_chart(tag)
        # For each pod that has been a candidate: its pool, its address, and since and until when.
        self.candidates = {}
        self.watch = subprocess.Popen(
            ["kubectl", "get", "pods", "-l", "pool", "--watch", "--no-headers", "-o", "custom-columns=NAME:.metadata.name,POOL:.metadata.labels.pool,"
             'IP:.status.podIP,READY:.status.conditions[?(@.type=="Ready")].status,DELETED:.metadata.deletionTimestamp'],
            stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.record_candidates, daemon=True).start()

    def package_chart(self, tag):
        """From now on, uses a chart whose appVersion is this tag."""
        run("helm", "package", "deploy/statefulset", "--version=1.0.0", f"--app-version={tag}", f"--destination={self.directory.name}")
        self.chart = f"{self.directory.name}/prefixd-1.0.0.tgz"

    def record_candidates(self):
        for line in self.watch.stdout:
            name, pool, address, ready, deleted = line.split()
            periods = self.candidates.setdefault(name, [])
            was_candidate = bool(periods) and periods[-1][3] == float("inf")
            if ready == "True" and deleted == "<none>":
                periods += [] if was_candidate else [[pool, f"{address}:8000", time.time(), float("inf")]]
            elif was_candidate:
                periods[-1][3] = time.time()

    def runbook(self, section, block=0, values=""):
        """Runs a block of commands. Only the image, the user id, a namespace, a folder and `values` differ from the page."""
        text = re.search(rf"^#+ {section}\n(.*?)(^## |\Z)", RUNBOOK, re.S | re.M)[1]
        return self.shell(re.findall(r"```sh\n(.*?)```", text, re.S)[block], values)

    def shell(self, commands, values=""):
        commands = commands.replace("{gateway,", f"{{{self.client_namespace},").replace("index.pfbk", f"{self.directory.name}/index.pfbk")
        if self.args.without_release and (upgrade := re.search(f"{UPGRADE}(.*)", commands)):
            self.values += upgrade[1]
            commands = commands.replace(upgrade[0], "helm template prefixd deploy/statefulset --set tls.nodes=secret | kubectl apply -f -")
        values = f"--set image.repository={self.repository},{ARBITRARY_USER} {self.values} {values} "
        commands = re.sub("helm (install|upgrade --install|template) ", rf"\g<0>{values}", commands)
        return run("bash", "-euo", "pipefail", "-c", commands.replace("deploy/statefulset", self.chart))

    def is_healthy(self, voters=3):
        """True if every node sees all voters ready. The verdict of `ctl status` would include advice about caches."""
        for number in range(voters):
            try:
                members = json.loads(on_node(number, "ctl --json member list"))["members"]
            except AssertionError:
                return False
            if len(members) != voters or not all(one["voter"] and one["ready"] for one in members):
                return False
        return True

    def start_clients(self, pool):
        gateway = kubectl("get pod gateway -o jsonpath={.status.podIP}")
        urls = {kind: f"http://{gateway}:{port}" for (of_pool, kind), port in objects.PORTS.items() if of_pool == pool}
        for kind, url in {"proxy": "http://prefixd:8000", **urls}.items():
            name = f"{pool}-{kind.lower().replace('_', '-')}"
            self.clients[name] = pool
            apply(objects.client(name, self.machine, url, pool))
        kubectl(f"wait --for=condition=Ready --timeout=2m pod {' '.join(self.clients)}")

    def requests(self, since):
        """The requests that have started since a time, and have ended."""
        found, first = [], datetime.datetime.fromtimestamp(since, datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
        for client, pool in self.clients.items():
            start = 0
            for line in kubectl(f"logs {client} --timestamps --since-time={first}").splitlines():
                at, *fields = line.split(" ", 6)
                at = datetime.datetime.fromisoformat(at).timestamp()
                if fields == ["start"]:
                    start = at
                elif start >= since:
                    turn, status, engine, reason, cached, error = fields
                    found.append(Request(client, pool, start, at, int(turn), status, engine, reason, int(cached), error))
        return found

    def went_to_candidate(self, request):
        periods = [period for periods in list(self.candidates.values()) for period in periods]
        return any((pool, engine) == (request.pool, request.engine) and since - DELAY <= request.end and request.start <= until + DELAY
                   for pool, engine, since, until in periods)

    def have_hits(self, since):
        hits = collections.Counter(one.client for one in self.requests(since) if one.cached and one.reason == "cached_prefix")
        return all(hits[client] >= 3 for client in self.clients)

    @contextlib.contextmanager
    def step(self, name, may_fail=lambda request: False):
        """Checks the requests during a step, and that each client gets cache hits after it."""
        print(f"== {name}", flush=True)
        start = time.time()
        yield
        end = time.time()
        wait_until("every client gets cache hits", lambda: self.have_hits(end))
        requests = self.requests(start)
        failed, later = [one for one in requests if one.status != "200"], [one for one in requests if one.status == "200" and one.turn > 1]
        share = sum(one.cached > 0 for one in later) / max(1, len(later))
        summary = f", {len(requests)} requests, {len(failed)} failed; {share:.0%} of the later turns were hits"
        print(f"   {end - start:.0f} s{summary if self.clients else ''}", flush=True)
        unexpected = [one for one in failed if not may_fail(one)]
        assert not unexpected, f"{len(unexpected)} requests failed: {unexpected[:5]}"
        misrouted = [one for one in requests if one.status == "200" and not self.went_to_candidate(one)]
        assert not misrouted, f"{len(misrouted)} requests went to no ready pod of their pool: {misrouted[:5]}"
        assert not later or share >= 0.8, "too few hits"

    @contextlib.contextmanager
    def uneven_machines_without_zones(self):
        """Checks that the nodes are spread although one machine has far more room. Changes only the local cluster."""
        if not self.args.power:
            yield
            return
        reservations = [objects.reservation(one) for one in self.machines[1:]]
        apply(*reservations)
        kubectl(f"label nodes --all {ZONE}-")
        yield
        assert len(set(of_nodes("spec.nodeName"))) == 3, "two nodes share a machine"
        run("kubectl", "delete", "pod", *(one["metadata"]["name"] for one in reservations))
        for one in self.machines:
            kubectl(f"label node {one['metadata']['name']} {ZONE}={one['metadata']['labels'][ZONE]}")

    def install_index(self):
        # Without the delay of a terminating pod, the router is added 42 s sooner.
        values = "" if self.args.all else "--set stopDelaySeconds=1"
        with self.step("install the index alone, and test it"):
            with self.uneven_machines_without_zones():
                assert "Succeeded" in self.runbook("Install the chart", values=values)
            assert of_nodes("spec.securityContext.runAsUser") == [str(USER)] * 3
            wait_until("three voters", self.is_healthy)
            notes = run("helm", "get", "notes", "prefixd")
            assert self.server in notes, notes
            first_call = [line for line in notes.splitlines() if " exec " in line]
            assert "PREFIX_MATCH" in run("bash", "-ec", "\n".join(first_call))
            assert "PREFIX_MATCH" in self.runbook("Install the chart", 1)

    def apply_index(self):
        with self.step("install the index without a Helm release"):
            self.runbook("Install without a Helm release")
            wait_until("three voters", self.is_healthy)
            assert "PREFIX_MATCH" in self.runbook("Install the chart", 1)

    def on_client(self, line, **options):
        return kubectl(f"exec -n {self.client_namespace} client -- prefixd {line} --server {self.server}", **options)

    def admit_namespace(self):
        with self.step("admit a client in another namespace"):
            kubectl(f"create namespace {self.client_namespace}")
            wait_until("a service account", lambda: kubectl(f"get serviceaccounts -n {self.client_namespace} -o name"))
            apply(objects.idle_client(self.client_namespace, self.machine, self.args.image))
            kubectl(f"wait -n {self.client_namespace} --for=condition=Ready --timeout=2m pod/client")
            matches = lambda: "PREFIX_MATCH" in self.on_client(f"lookup {FIRST_CALL}", check=False)
            assert not matches(), "the network policy admits every namespace"
            self.runbook("Connect to the index")
            wait_until("the client gets a match", matches)

    @contextlib.contextmanager
    def lookups_and_reports(self, tenant):
        """Checks that no call fails meanwhile, and that every node has all acknowledged reports afterwards."""
        is_done = threading.Event()

        def report():
            blocks = []
            while not is_done.is_set():
                blocks.append(f"{len(blocks):08x}")
                self.on_client(f"report --tenant {tenant} --replica a --blocks {blocks[-1]} --block-tokens 64")
                is_done.wait(0.2)
            return blocks

        with concurrent.futures.ThreadPoolExecutor() as threads:
            bench = threads.submit(self.on_client, "bench mixed --duration 40s --rate 200 --block-rate 2000 --chains 256")
            reports = threads.submit(report)
            try:
                # The benchmark first reports its chains, and warms up.
                time.sleep(5)
                yield
            finally:
                is_done.set()
            print(bench.result(), end="")
            blocks = reports.result()
        lookup = f"lookup --server 127.0.0.1:9090 --json --tenant {tenant} --blocks {','.join(blocks)} --block-tokens 64"
        has_all = lambda number: f'"matched_tokens":{64 * len(blocks)},' in on_node(number, lookup)
        wait_until(f"every node has {len(blocks)} reports", lambda: all(map(has_all, range(3))))
        print(f"   every node has all {len(blocks)} acknowledged reports")

    @contextlib.contextmanager
    def counted_calls(self, may_fail=()):
        """Sends lookups and reports for as long as a step takes, and checks that only the kinds in `may_fail` do."""
        is_done = threading.Event()

        def call(line):
            count, errors = 0, []
            while count == 0 or not is_done.wait(0.3):
                count += 1
                try:
                    self.on_client(line)
                except AssertionError as error:
                    errors.append(error)
            return count, errors

        lines = {"lookups": f"lookup {FIRST_CALL}", "reports": "report --tenant load --replica a --blocks 01 --block-tokens 64"}
        with concurrent.futures.ThreadPoolExecutor() as threads:
            callers = {kind: threads.submit(call, line) for kind, line in lines.items()}
            try:
                yield
            finally:
                is_done.set()
        for kind, caller in callers.items():
            count, errors = caller.result()
            print(f"   {len(errors)} of {count} {kind} failed")
            assert kind in may_fail or not errors, errors[0]

    def lose_leader(self):
        with self.step("delete the leader's pod under lookups and reports"), self.lookups_and_reports("deleted"):
            old_leader = leader()
            assert "PREFIX_MATCH" in self.runbook("Lose the leader")
            assert leader() != old_leader
            wait_until("three voters", self.is_healthy)
        if not self.args.power:
            return
        # The client must keep its power.
        number, machine = next(one for one in enumerate(of_nodes("spec.nodeName")) if one[1] != self.machine)
        if leader() != f"prefixd-{number}":
            on_node(0, f"ctl transfer-leader --to prefixd-{number}")
        wait_until("the chosen node leads", lambda: leader() == f"prefixd-{number}")
        with self.step("cut the power of the leader's machine under lookups and reports"), self.lookups_and_reports("cut"):
            run(self.args.power, "stop-node", machine.removeprefix("node"))
            kubectl(f"wait --for=condition=Ready=Unknown --timeout=3m node/{machine}")
            run(self.args.power, "start-node", machine.removeprefix("node"))
            wait_until("three voters", self.is_healthy, 300)

    def upgrade_beside_a_lost_pod(self):
        upgrade = "helm upgrade prefixd deploy/statefulset --reset-then-reuse-values --dry-run=server"
        machine = of_nodes("spec.nodeName")[0]
        with self.step("refuse an upgrade while the first pod is down"):
            kubectl(f"cordon {machine}")
            kubectl("delete pod prefixd-0")
            assert "prefixd-0 isn't ready" in self.shell(f"{upgrade} 2>&1 || true")
            self.shell(f"{upgrade} --set allowQuorumLoss=true")
            kubectl(f"uncordon {machine}")
            wait_until("three voters", self.is_healthy)

    def restore_index(self):
        later = "--tenant later --blocks 0b01 --block-tokens 64"
        with self.step("back up the index, and restore it"), self.counted_calls():
            self.runbook("Back up")
            self.on_client(f"report {later} --replica a")
            self.runbook("Restore a backup")
            assert "PREFIX_MATCH" in on_node(0, f"lookup {later}"), "an entry that the backup lacks was removed"
            wait_until("every node has the backup's entry", lambda: every_node_matches(FIRST_CALL))

    def damage_log(self):
        if not self.args.power:
            return
        volume = kubectl("get pvc data-prefixd-2 -o jsonpath={.spec.volumeName}")
        folder = kubectl(f"get pv {volume} -o jsonpath={{.spec.local.path}}")
        with self.step("damage the log of a pod, which returns without a command"):
            log, = glob.glob(f"{folder}/**/log.frames", recursive=True)
            # The node notices the other file and exits, so that its next start finds the damage.
            os.remove(log)
            with open(log, "w") as file:
                file.write("garbage")
            os.chown(log, USER, 0)
            wait_until("a finding", lambda: "damaged-" in on_node(2, "ctl --json status", check=False))
            wait_until("three voters with the old entries", lambda: self.is_healthy() and every_node_matches(FIRST_CALL))

    def add_router(self):
        apply(*objects.engines("llama", 3, self.args.image), *objects.engines("canary", 2 * self.args.all, self.args.image))
        with self.step("add the router"):
            assert "in its cache" in self.runbook("Add the router")
            wait_until("three voters with the old entries", lambda: self.is_healthy() and every_node_matches(FIRST_CALL))

    def start_load(self):
        kubectl("rollout status deployment/vllm-llama --timeout=5m")
        with self.step("send requests through the proxy and through Envoy"):
            apply(objects.gateway(self.namespace, self.machine, self.args.envoy_image))
            kubectl("wait --for=condition=Ready --timeout=2m pod/gateway")
            self.start_clients("llama")

    def reload(self):
        with self.step("refuse to lose the quorum, and reload the settings"):
            pods = of_nodes("metadata.uid")
            refusal = run("helm", "upgrade", "prefixd", self.chart, "--reset-then-reuse-values", "--set=replicas=1", check=False)
            assert "would lose the quorum" in refusal, refusal
            self.runbook("Reload settings")
            wait_until("every node reloads", lambda: all("reloaded the settings file" in kubectl(f"logs prefixd-{n}") for n in range(3)))
            assert of_nodes("metadata.uid") == pods

    def connect_gateway(self):
        with self.step("create the objects for Istio"):
            define("inference.networking.k8s.io", "InferencePool", "inferencepools")
            define("networking.istio.io", "DestinationRule", "destinationrules")
            self.runbook("Connect a gateway")
            kubectl("get inferencepool/prefixd-llama destinationrule/prefixd-pool-llama")

    def roll_engines(self):
        with self.step("roll the engines"):
            kubectl("rollout restart deployment/vllm-llama")
            self.wait_for_engines(3)

    def wait_for_engines(self, count):
        kubectl("rollout status deployment/vllm-llama --timeout=5m")
        wait_until("the old engines are gone", lambda: len(kubectl("get pods -l pool=llama -o name").split()) == count)

    def scale_engines(self):
        with self.step("scale the engines to 5, 2 and 3"):
            for count in (5, 2, 3):
                kubectl(f"scale deployment/vllm-llama --replicas={count}")
                self.wait_for_engines(count)

    def second_pool(self):
        with self.step("add a pool of the same model from an InferencePool, which rolls the nodes"):
            define("inference.networking.k8s.io", "InferencePool", "inferencepools")
            apply(objects.inference_pool("canary"))
            self.runbook("Add pools and gateways")
            self.start_clients("canary")

    def policies(self):
        lookup = f"lookup --server 127.0.0.1:9090 --tenant {self.namespace} --model m --scheme s --blocks 01,02 --block-tokens 64"
        answers = lambda reason: all(reason in on_node(n, lookup, check=False) for n in range(3))
        report = lambda tenant, replica, blocks: on_node(0, f"report --server 127.0.0.1:9090 --tenant {tenant} --model m --scheme s "
                                                            f"--replica {replica} --blocks {blocks} --block-tokens 64")
        resource = lambda kind, name, spec: {"apiVersion": "inferencecache.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        with self.step("policies and quotas from resources"):
            report(self.namespace, "a", "01,02")
            report(self.namespace, "b", "03")
            wait_until("the prefix matches", lambda: answers("PREFIX_MATCH"))
            self.runbook("Set policies and quotas")
            self.runbook("Set policies and quotas", 1)
            wait_until("the policy applies on every node", lambda: answers("NO_HINT"))
            report("acme", "a", ",".join(f"{n:04x}" for n in range(150)))
            wait_until("the quota is enforced", lambda: kubectl("get ct acme -o jsonpath={.status.indexEntries}") == "100")
            assert int(kubectl("get cacheindex --no-headers").split()[1]) > 100
            assert "reserved" in apply(resource("CacheTenant", "probe", {"tenantID": "inferencecache.io/probe"}), check=False)
            apply(resource("CachePolicy", "wrong", {"evictionTTL": "soon"}))
            kubectl("wait --for=jsonpath={.status.conditions[0].reason}=Invalid --timeout=1m cachepolicy/wrong")
            kubectl("delete cachepolicy/default")
            wait_until("the policy no longer applies", lambda: answers("PREFIX_MATCH"))

    def roll_nodes(self):
        with self.step("upgrade the nodes with a newer chart"):
            certificate = kubectl("get secret prefixd-node-tls -o jsonpath={.data}")
            tag = self.args.next_tag or self.args.image.rsplit(":", 1)[1]
            self.package_chart(tag)
            self.runbook("Roll out a change")
            assert of_nodes("spec.containers[0].image") == [f"{self.repository}:{tag}"] * 3
            assert kubectl("get secret prefixd-node-tls -o jsonpath={.data}") == certificate

    def scale_nodes(self):
        with self.step("scale the nodes to 5 and back"), self.counted_calls():
            self.runbook("Scale the nodes")
            wait_until("five voters", lambda: self.is_healthy(5))
            self.shell(f"{UPGRADE} --set replicas=3")
            wait_until("three voters", self.is_healthy, 180)

    def lose_disk(self):
        with self.step("replace a disk by a larger one"), self.counted_calls():
            self.runbook("Enlarge the volumes")
            self.runbook("Replace a lost disk")
            assert kubectl("get pvc data-prefixd-1 -o jsonpath={.status.capacity.storage}") == "40Gi"
            wait_until("three voters", self.is_healthy)

    def power_failure(self):
        if not self.args.power:
            return
        machines = of_nodes("spec.nodeName")
        machine = next(one for one in machines if one != self.machine)
        cut = time.time()
        # An ORIGINAL_DST cluster can't repeat what was sent there before a health check had failed.
        # With Istio's settings, Envoy calls the lost node until Kubernetes drops its endpoint.
        may_fail = lambda one: "istio" in one.client or "original-dst" in one.client and one.start < cut + 2 * DELAY
        with self.step("cut the power of a machine", may_fail):
            run(self.args.power, "stop-node", machine.removeprefix("node"))
            cut = time.time()
            kubectl(f"wait --for=condition=Ready=Unknown --timeout=3m node/{machine}")
            run(self.args.power, "start-node", machine.removeprefix("node"))
            wait_until("three voters", self.is_healthy, 300)
            kubectl("wait --for=condition=Ready --timeout=5m pod -l pool")

    def delete_all_nodes(self):
        with self.step("delete all nodes at once", lambda one: True):
            kubectl(f"delete pod -l {NODES}")
            deleted = time.time()
            wait_until("three voters", self.is_healthy)
        for client in (name for name in self.clients if name.endswith("proxy")):
            first = [one for one in self.requests(deleted) if one.client == client and one.status == "200"][:5]
            assert {one.reason for one in first} <= {"cached_prefix", "load"} and sum(one.cached > 0 for one in first) >= 3, first

    def scheduled_backup(self):
        with self.step("restore a scheduled backup"):
            self.shell(f"{UPGRADE} --set backup.enabled=true")
            kubectl("create job --from=cronjob/prefixd-backup prefixd-backup-now")
            kubectl("wait --for=condition=complete --timeout=5m job/prefixd-backup-now")
            self.runbook("Back up", 1)
            self.runbook("Restore a backup")

    def recover(self):
        entry = "--tenant kept --blocks 0a0b --block-tokens 64"
        on_node(0, f"report {entry} --replica a")
        with self.step("lose two volumes, and recover"), self.counted_calls(may_fail=["reports"]):
            kubectl("delete pvc data-prefixd-1 data-prefixd-2 --wait=false")
            kubectl("delete pod prefixd-1 prefixd-2")
            wait_until("the status names the command", lambda: "ctl recover --yes" in on_node(0, "ctl status", check=False))
            self.runbook("Recover from a lost quorum")
            wait_until("three voters with the old entries", lambda: self.is_healthy() and every_node_matches(entry))

    def new_ca(self):
        reloads = lambda: [kubectl(f"logs prefixd-{number}").count("reloaded changed files") for number in range(3)]
        with self.step("replace the CA"), self.counted_calls():
            before = reloads()
            self.runbook("Rotate certificates")
            wait_until("every node reloads", lambda: all(new > old for new, old in zip(reloads(), before)))
            wait_until("three voters", self.is_healthy)

    def undo_scale_down(self):
        with self.step("lose the quorum by scaling to 1, and return to 5 with the old volumes"):
            self.shell(f"{UPGRADE} --set replicas=1")
            kubectl("wait --for=delete --timeout=2m pod/prefixd-1 pod/prefixd-2")
            self.shell(f"{UPGRADE} --set replicas=5")
            wait_until("five voters with the old entries", lambda: self.is_healthy(5) and every_node_matches(FIRST_CALL), 300)

    def second_release(self):
        with self.step("a second release in the namespace, with tokens, another name, IPv6 sockets and engines by URL"):
            token = os.urandom(16).hex()
            run("kubectl", "create", "secret", "generic", "tokens", f"--from-literal=tokens={token} *", f"--from-literal=test-token={token}")
            define("inference.networking.k8s.io", "InferencePool", "inferencepools")
            values = [f"image.repository={self.repository}", "replicas=1", "tenantTokensSecret=tokens", "gateway.provider=nginx",
                      "nameOverride=cache", "ipv6=true", "requireSpread=true", "pools.b.urls={http://vllm-llama:8000}",
                      "pools.a.selector.app=vllm-canary", "pools.a.ports={7999,8000}", "pools.a.createInferencePool=true"]
            run("helm", "install", "other", self.chart, "--wait", "--set", ",".join(values))
            run("helm", "test", "other")
            run("helm", "uninstall", "other")

    def uninstall(self):
        self.runbook("Uninstall")


SHORT = [Story.install_index, Story.admit_namespace, Story.restore_index, Story.upgrade_beside_a_lost_pod,
         Story.damage_log, Story.add_router, Story.uninstall]
WITHOUT_RELEASE = [Story.apply_index, Story.admit_namespace, Story.restore_index, Story.scheduled_backup, Story.new_ca, Story.recover,
                   Story.lose_disk, Story.scale_nodes, Story.undo_scale_down]
ALL = [Story.install_index, Story.admit_namespace, Story.lose_leader, Story.restore_index, Story.add_router, Story.start_load,
       Story.reload, Story.connect_gateway, Story.second_pool, Story.scale_engines, Story.roll_engines, Story.policies,
       Story.roll_nodes, Story.scale_nodes, Story.power_failure, Story.lose_disk, Story.delete_all_nodes, Story.recover,
       Story.new_ca, Story.second_release, Story.uninstall]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true", help="all steps, not only the first few")
    parser.add_argument("--without-release", action="store_true", help="the repairs of the index, with `helm template | kubectl apply`")
    parser.add_argument("--image", default="prefixd:0.1.0")
    parser.add_argument("--next-tag", help="another tag of the image, to which the nodes are upgraded")
    parser.add_argument("--skip", nargs="+", default=[], choices=[step.__name__ for step in SHORT[1:] + ALL[1:] + WITHOUT_RELEASE[1:]], help="steps to leave out")
    parser.add_argument("--envoy-image", default="localhost/envoy:1")
    parser.add_argument("--power", metavar="PROGRAM", help="a program with the commands stop-node N and start-node N")
    args, namespace = parser.parse_args(), f"prefixd-test-{os.urandom(3).hex()}"
    with tempfile.NamedTemporaryFile("w") as kubeconfig:
        print(kubectl("config view --raw --flatten --minify"), file=kubeconfig, flush=True)
        os.environ["KUBECONFIG"] = kubeconfig.name
        kubectl(f"config set-context --current --namespace={namespace}")
        kubectl(f"create namespace {namespace}")
        story = Story(args, namespace)
        try:
            for step in WITHOUT_RELEASE if args.without_release else ALL if args.all else SHORT:
                if step.__name__ not in args.skip:
                    step(story)
        except BaseException:
            print(kubectl("get pods -o wide", check=False), kubectl(f"logs -l {NODES} --prefix --tail=40", check=False))
            print(kubectl("events --types=Warning", check=False))
            raise
        finally:
            story.watch.kill()
            run("helm", "uninstall", "prefixd", check=False)
            kubectl(f"delete namespace {namespace} {story.client_namespace} --ignore-not-found --wait=false")
    print("== every step has passed")


if __name__ == "__main__":
    main()
