"""A Kubernetes cluster for scripts/test-helm, which provides private namespaces.

etcd, the API server and the controllers are real. This module replaces the scheduler, the kubelet,
kube-proxy and DNS. It runs each container as a process with the pod's user, network namespace,
variables, mounts and probes, on a read-only root with this machine's programs. It pulls no image,
starts no sidecar, never restarts a container, and updates a mounted Secret only if it was empty.
"""

import base64
import contextlib
import itertools
import json
import os
import random
import shlex
import shutil
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

WORK = Path("/run/work")
LOGS = Path(os.environ["TEST_LOGS"]).resolve()
RANDOM = random.Random(os.environ.get("TEST_SEED", "0"))
HOST = "10.1.0.1"
CORE = "/api/v1/namespaces/default"
SERVER = "https://127.0.0.1:6443"
HTTP = urllib.request.build_opener(
    urllib.request.ProxyHandler({}),
    urllib.request.HTTPSHandler(context=ssl._create_unverified_context()),
)

# The latest pod with each name.
pods = {}
# The name prefixes of the pods that must not start yet, as if they could not be scheduled.
unschedulable = set()
# The directories that an image adds to the root, by the image's name and the path in it.
images = {}
# The exceptions of background threads, such as a failed container or liveness probe.
failures = []
pod_numbers = itertools.count(2)


def run(command, **options):
    """Runs a shell script or an argument list, and returns its standard output."""
    arguments = ["bash", "-ec", command] if isinstance(command, str) else command
    done = subprocess.run(arguments, cwd=WORK, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{arguments[-4:]}: {done.stdout}{done.stderr}"
    return done.stdout


def spawn(name, arguments, **options):
    with open(LOGS / f"{name}.log", "a") as log:
        return subprocess.Popen(arguments, cwd=WORK, stdout=log, stderr=log, **options)


def background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def until(condition):
    """Retries `condition` until it returns a true value, and returns that value."""
    deadline, cause = time.monotonic() + 240, None
    while time.monotonic() < deadline:
        assert not failures, failures
        try:
            if value := condition():
                return value
        except (AssertionError, OSError, KeyError) as error:
            cause = error
        time.sleep(0.3)
    raise TimeoutError from cause


def get(request):
    try:
        with HTTP.open(request, timeout=60) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            raise OSError(f"{error.url}: {error.code} {error.read().decode()}") from None


def api(path, body=None, method=None):
    kind = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": "Bearer test", "Content-Type": f"application/{kind}"}
    data = body and json.dumps(body).encode()
    return json.loads(get(urllib.request.Request(SERVER + path, data, headers, method=method)))


def create(kind, name, files):
    """Creates one of `secrets` or `configmaps` from a dictionary of bytes."""
    data = {key: base64.b64encode(value).decode() for key, value in files.items()}
    field = "data" if kind == "secrets" else "binaryData"
    api(f"{CORE}/{kind}", {"metadata": {"name": name}, field: data})


def read(kind, name):
    data = api(f"{CORE}/{kind}/{name}").get("data" if kind == "secrets" else "binaryData", {})
    return {key: base64.b64decode(value) for key, value in data.items()}


def endpoints(service, port_name):
    """Returns the addresses to which Kubernetes routes a port of a Service."""
    path = "/apis/discovery.k8s.io/v1/endpointslices?labelSelector=kubernetes.io/service-name="
    return [
        (endpoint["addresses"][0], port["port"])
        for group in api(path + service)["items"]
        for port in group["ports"] or []
        for endpoint in group["endpoints"] or []
        if port["name"] == port_name and endpoint["conditions"]["ready"]
    ]


def serve_port(listener, addresses):
    """Forwards each connection to one of the addresses that the function `addresses` returns."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def forward(client):
        with client, contextlib.suppress(OSError, IndexError):
            address = RANDOM.choice(addresses())
            with socket.create_connection(address) as server:
                background(copy, client, server)
                copy(server, client)

    while True:
        background(forward, listener.accept()[0])


def port_forward(pod, port):
    """Returns a local address that leads to a pod's port, like `kubectl port-forward`."""
    listener = socket.create_server(("127.0.0.1", 0))
    background(serve_port, listener, lambda: [(pods[pod].ip, port)])
    return f"127.0.0.1:{listener.getsockname()[1]}"


def project(path, files, mode):
    """As with the kubelet, the files are symbolic links into a hidden directory."""
    (path / "..data").mkdir(exist_ok=True)
    for name, data in files.items():
        (path / "..data" / name).write_bytes(data)
        (path / "..data" / name).chmod(mode)
    for name in files:
        (path / name).symlink_to(f"..data/{name}")


class Pod:
    def __init__(self, pod):
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name, self.uid = self.metadata["name"], self.metadata["uid"]
        self.path = f"{CORE}/pods/{self.name}"
        self.number = next(pod_numbers)
        self.ip = f"10.1.0.{self.number}"
        self.deleted = threading.Event()
        self.container = None
        self.volumes = {}
        self.empty_secrets = {}

    def field(self, source):
        path = source["fieldRef"]["fieldPath"]
        if path == "metadata.name":
            return self.name
        return self.metadata["annotations"][path.split("'")[1]]

    def create_volume(self, volume):
        claim = volume.get("persistentVolumeClaim")
        path = WORK / "volumes" / (claim["claimName"] if claim else self.uid + volume["name"])
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        self.volumes[volume["name"]] = path
        if source := volume.get("secret"):
            files = read("secrets", source["secretName"])
            files = {item["path"]: files[item["key"]] for item in source.get("items", [])} or files
            if not files:
                self.empty_secrets[path] = source
        elif source := volume.get("projected"):
            token, config_map = source["sources"]
            files = read("configmaps", config_map["configMap"]["name"])
            account = f"{CORE}/serviceaccounts/{self.spec['serviceAccountName']}"
            issued = api(f"{account}/token", {"spec": {}})["status"]["token"]
            files[token["serviceAccountToken"]["path"]] = issued.encode()
        elif source := volume.get("configMap"):
            try:
                files = read("configmaps", source["name"])
            except OSError:
                assert source.get("optional")
                return
        elif source := volume.get("downwardAPI"):
            files = {item["path"]: self.field(item).encode() for item in source["items"]}
        else:
            return
        project(path, files, source["defaultMode"])

    def update_empty_secrets(self):
        for path, source in list(self.empty_secrets.items()):
            if files := read("secrets", source["secretName"]):
                project(path, files, source["defaultMode"])
                del self.empty_secrets[path]

    def create_container(self, container):
        """Creates the root directory and the variables of `container`, and makes it current."""
        self.root = WORK / "roots" / (self.uid + container["name"])
        mounts = [(Path(path), path, True) for path in "/usr /bin /lib /lib64 /etc /dev".split()]
        mounts = [mount for mount in mounts if mount[0].exists()]
        mounts += [(Path("/proc"), "/proc", False), (WORK / "bin", "/usr/local/bin", True)]
        mounts += [(source, path, True) for path, source in images.get(container["image"], {}).items()]
        for mount in container.get("volumeMounts", []):
            source = self.volumes[mount["name"]] / mount.get("subPath", "")
            mounts.append((source, mount["mountPath"], mount.get("readOnly")))
        script = [f"mkdir -p {self.root}", f"mount -t tmpfs root {self.root}"]
        for source, path, read_only in mounts:
            target = f"{self.root}{path}"
            script.append(f"{'mkdir -p' if source.is_dir() else 'touch'} {target}")
            script.append(f"mount --rbind {'-o ro' if read_only else ''} {source} {target}")
        run("\n".join(script + [f"mount -o remount,bind,ro {self.root}"]))

        self.env = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/bin"}
        for variable in container.get("env", []):
            source = variable.get("valueFrom", {})
            if secret := source.get("secretKeyRef"):
                value = read("secrets", secret["name"])[secret["key"]].decode()
            else:
                value = self.field(source) if source else variable["value"]
            self.env[variable["name"]] = value
        self.container = container

    def enter(self, command):
        security = self.spec["securityContext"]
        return [
            *f"nsenter --net=/run/netns/{self.uid} unshare --uts sh -c".split(),
            f'hostname {self.name} && exec "$0" "$@"',
            *f"unshare --root={self.root} --wd={self.container.get('workingDir', '/')}".split(),
            *f"--setuid={security['runAsUser']} --setgid={security['runAsGroup']}".split(),
            *command,
        ]

    def exec(self, command):
        return run(self.enter(["sh", "-ec", command]), env=self.env)

    def probe(self, name):
        probe = self.container[name]
        with contextlib.suppress(AssertionError, OSError):
            if http := probe.get("httpGet"):
                ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
                get(f"http://{self.ip}:{ports[http['port']]}{http['path']}")
            else:
                self.exec(shlex.join(probe["exec"]["command"]))
            return True
        return False

    def report(self, phase, ready=False):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
        # The patch replaces the list, in which an eviction is recorded too.
        others = [it for it in api(self.path)["status"].get("conditions", []) if it["type"] != "Ready"]
        status = {"phase": phase, "podIP": self.ip, "conditions": [condition, *others]}
        api(f"{self.path}/status", {"status": status}, "PATCH")

    def run_container(self, container):
        """Runs `container` until it exits or the pod is deleted. Returns its exit status."""
        self.create_container(container)
        command = container.get("command", ["quorate"]) + container.get("args", [])
        process = spawn(self.name, self.enter(command), env=self.env)
        started = ready = False
        while not self.deleted.wait(1) and process.poll() is None:
            self.update_empty_secrets()
            if started:
                assert self.probe("livenessProbe"), f"{self.name} failed its liveness probe"
                if self.probe("readinessProbe") != ready:
                    ready = not ready
                    self.report("Running", ready)
            elif "startupProbe" in container and (started := self.probe("startupProbe")):
                self.report("Running")
        process.terminate()
        return process.wait(self.spec["terminationGracePeriodSeconds"])

    def run(self):
        api(f"{self.path}/binding", {"metadata": {"name": self.name}, "target": {"name": "host"}})
        run(f"""
            ip netns add {self.uid}
            ip link add name pod{self.number} up master pods type veth peer name eth0 netns {self.uid}
            ip -n {self.uid} link set lo up
            ip -n {self.uid} link set eth0 up
            ip -n {self.uid} address add {self.ip}/24 dev eth0
            ip -n {self.uid} route add default via {HOST}
        """)
        try:
            for volume in self.spec["volumes"]:
                self.create_volume(volume)
            for container in self.spec.get("initContainers", []) + self.spec["containers"]:
                if container.get("restartPolicy") == "Always":
                    continue
                status = self.run_container(container)
                if self.deleted.is_set():
                    # A Job replaces a pod only after it has failed.
                    if self.spec["restartPolicy"] == "Never":
                        with contextlib.suppress(OSError):
                            self.report("Failed")
                    return
                if status != 0 and self.spec["restartPolicy"] == "Always":
                    raise AssertionError(f"{self.name} exited with status {status}")
                if status != 0:
                    break
            self.report("Failed" if status else "Succeeded")
        except Exception as error:
            failures.append(error)
        finally:
            self.deleted.wait()
            # The API server deletes a finished pod by itself.
            with contextlib.suppress(OSError):
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
                api(self.path, options, "DELETE")


def reconcile():
    services = set()
    while True:
        # Pods first, so that every Service that is older than a pod resolves when the pod starts.
        listed = api(f"{CORE}/pods")["items"]
        for service in api(f"{CORE}/services")["items"]:
            name, ip = service["metadata"]["name"], service["spec"]["clusterIP"]
            if name not in services and ip != "None":
                services.add(name)
                run(f"echo {ip} {name} {name}.default.svc >>hosts")
                for port in service["spec"]["ports"]:
                    listener = socket.create_server((ip, port["port"]))
                    background(serve_port, listener, partial(endpoints, name, port["name"]))
        for pod in listed:
            name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
            is_known = name in pods and pods[name].uid == uid
            if "deletionTimestamp" in pod["metadata"]:
                if is_known:
                    pods[name].deleted.set()
            elif not is_known and not name.startswith(tuple(unschedulable)):
                pods[name] = Pod(pod)
                background(pods[name].run)
        time.sleep(0.5)


def start():
    threading.excepthook = lambda event: failures.append(event.exc_value)
    os.umask(0o022)
    subprocess.run("mount -t tmpfs tmpfs /run".split(), check=True)
    (WORK / "bin").mkdir(parents=True)
    shutil.copy(os.environ["QUORATE_BINARY"], WORK / "bin/quorate")
    path = f"{WORK}/bin:{os.environ['PATH']}"
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(WORK), KUBECONFIG=f"{WORK}/kubeconfig")
    (WORK / "kubeconfig").write_text(f"""
        current-context: test
        contexts: [{{name: test, context: {{cluster: test, user: test}}}}]
        clusters: [{{name: test, cluster: {{server: "{SERVER}", insecure-skip-tls-verify: true}}}}]
        users: [{{name: test, user: {{token: test}}}}]
    """)
    run(f"""
        ip link set lo up
        ip link add name pods address 02:00:00:00:00:01 up type bridge
        ip address add {HOST}/24 dev pods
        ip route add local 10.96.0.0/12 dev lo
        echo 127.0.0.1 localhost >hosts
        mount --bind hosts /etc/hosts
        openssl genrsa -out accounts.key 2048
        echo test,admin,1,system:masters >tokens.csv
    """)
    commands = [
        "etcd",
        f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {HOST}
            --cert-dir . --service-cluster-ip-range 10.96.0.0/12 --token-auth-file tokens.csv
            --service-account-key-file accounts.key --service-account-issuer https://localhost
            --service-account-signing-key-file accounts.key --authorization-mode RBAC""",
    ]
    servers = [spawn(command.split()[0], command.split()) for command in commands]
    restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
    until(lambda: api(CORE, {"metadata": {"labels": restricted}}, "PATCH"))
    until(lambda: api(f"{CORE}/services/kubernetes"))
    create("configmaps", "kube-root-ca.crt", {"ca.crt": (WORK / "apiserver.crt").read_bytes()})
    api("/api/v1/nodes", {"metadata": {"name": "host"}})
    api(f"{CORE}/serviceaccounts", {"metadata": {"name": "default"}})
    command = """kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0
        --controllers statefulset,deployment,replicaset,job,disruption,endpointslice,garbagecollector"""
    servers.append(spawn("kube-controller-manager", command.split()))
    background(reconcile)
    return servers
