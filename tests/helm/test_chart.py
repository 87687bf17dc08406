"""Renders, installs, upgrades and drains each variant of the Helm chart. Run scripts/test-helm."""

import base64
import json
import os
import re
import shlex
import subprocess
import tempfile
import unittest
import urllib.request
from pathlib import Path

import cluster
import yaml
from cluster import CORE, HOST, WORK, api, create, get, pods, run, until

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
CHART = DEPLOY / "helm/quorate"
# It has characters that are special in HOCON.
PASSWORD = '[pass"${word}#'
TRUST_PASSWORD = "trust-password"
TOKEN = "0123456789abcdef" * 2
MODES = ["hot-cold", "hot-warm", "hot-hot"]
DIGEST = "sha256:" + "0" * 64
SIDECAR = {
    "name": "sidecar",
    "image": "sidecar",
    "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
}
OWN_TERM = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "database"}}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
# The optional values that apply to every component.
CUSTOM = {
    "fullnameOverride": "custom",
    "nameOverride": "ledger",
    "commonLabels": {"team": "payments"},
    "podLabels": {"tier": "backend"},
    "image": {"repository": "quorate", "digest": DIGEST},
    "serviceAccount": {"create": True, "name": "account", "annotations": {"role": "ledger"}},
    "priorityClassName": "ledger",
    "affinity": {"podAntiAffinity": {REQUIRED: [OWN_TERM]}},
    "topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}
    ],
    "extraContainers": [SIDECAR | {"volumeMounts": [{"name": "logs", "mountPath": "/logs"}]}],
    "proxy": {"extraContainers": [SIDECAR]},
    "service": {"type": "NodePort", "nodePort": 30100},
    "networkPolicy": {"enabled": True, "peers": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]},
    "serviceMonitor": {"enabled": True, "labels": {"team": "payments"}},
    "prometheusRule": {"enabled": True, "bookUrl": "https://example.com/book/"},
}
INGRESS = {"ingress": {"enabled": True, "host": "example.com", "className": "a", "tlsSecret": "b"}}
APPS = {"apps": {"images": ["vendor/app:1"]}}
REGISTRATION = {
    "network": {"url": "https://services"},
    "registration": {"enabled": True, "networkRoot": "-----BEGIN CERTIFICATE-----"},
}
servers = []


def files(*patterns):
    return {path.name: path.read_bytes() for pattern in patterns for path in WORK.glob(pattern)}


def legal_name(release):
    return f"O={release}, L=Oslo, C=NO"


def write_config(path, text):
    (WORK / path).parent.mkdir(exist_ok=True)
    password = json.dumps(PASSWORD).replace("$", r"\u0024")
    (WORK / path).write_text(f"keyStorePassword = {password}\n{text}")


def identity(release):
    return f"""
        myLegalName = "{legal_name(release)}"
        p2pAddress = "{release}:10002"
        trustStorePassword = {TRUST_PASSWORD}
    """


def start_cluster():
    servers.extend(cluster.start())
    # The Prometheus Operator's resources, without their schemas.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ["ServiceMonitor", "PrometheusRule"]:
        plural = f"{kind.lower()}s"
        definition = {
            "metadata": {"name": f"{plural}.monitoring.coreos.com"},
            "spec": {
                "group": "monitoring.coreos.com",
                "scope": "Namespaced",
                "names": {"plural": plural, "kind": kind},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            },
        }
        api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)

    (WORK / "password").write_text(PASSWORD)
    for release in [*MODES, "restored", "custom", "apps"]:
        write_config(f"network/{release}_node.conf", identity(release))
    names = ["services", "doorman", *(f"{release}-rpc" for release in [*MODES, "apps"])]
    hosts = ",".join(f"DNS:{name}" for name in names)
    run(f"""
        new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        $new -subj /CN=ca -keyout ca.key -out ca.crt
        $new -subj /CN=server -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{HOST},{hosts}

        PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -1)
        install -d -o postgres postgres /run/postgresql
        runuser -u postgres -- initdb --username owner --pwfile password postgres
        echo hostssl all all all password >>postgres/pg_hba.conf
        install -o postgres -m 0600 tls.key postgres/server.key
        cp tls.crt postgres/server.crt
        runuser -u postgres -- pg_ctl start -D postgres -l postgres/log -o '-l -h {HOST}'

        quorate notary cluster generate --dir network --hosts notary-1,notary-2,notary-3
        quorate network bootstrap --dir network
        for role in worker orderer; do
            for n in 1 2 3; do tar -C network -czf $role-$n.tgz notary-$role$n; done
        done
    """)
    sql(f"CREATE USER server PASSWORD '{PASSWORD}'")
    sql("ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO server")
    sql("ALTER DEFAULT PRIVILEGES GRANT USAGE, SELECT ON SEQUENCES TO server")
    for user in ["owner", "server"]:
        create("secrets", user, {"username": user.encode(), "password": PASSWORD.encode()})
    passwords = {
        "key-store-password": PASSWORD,
        "trust-store-password": TRUST_PASSWORD,
        "rpc-password-hash": run("quorate keys hash-password --password-file password").strip(),
        "token": TOKEN,
    }
    create("secrets", "passwords", {key: text.encode() for key, text in passwords.items()})
    create("secrets", "tls", files("tls.*", "ca.crt"))
    public = files("network/hot-hot/network-*", "network/hot-hot/additional-node-infos/*")
    create("configmaps", "network", public)


def sql(statement):
    run(["psql", "-U", "owner", "template1", "-c", statement])


def helm(release, values, *arguments):
    """Installs a release, or changes the given values."""
    command = ["helm", "upgrade", "--install", "--reuse-values", release, CHART, "-f", "-"]
    common = "image.repository=quorate,serviceMonitor.enabled=true,minReadySeconds=1"
    common += ",operations.secret=passwords"
    return run([*command, "--set", common, *arguments], input=json.dumps(values))


def keys_and_database(release, directory):
    sql(f'CREATE DATABASE "{release}"')
    create("secrets", release, files(f"{directory}/certificates/*.json"))
    return {
        "keys": {"secret": release, "passwordSecret": "passwords"},
        "tls": {"secret": "tls"},
        "database": {
            "url": f"jdbc:postgresql://{HOST}/{release}",
            "secret": "server",
            "caSecret": "tls",
        },
        "migration": {"databaseSecret": "owner"},
    }


def node_values(release, mode, directory):
    password = {"secretKeyRef": {"name": "passwords", "key": "rpc-password-hash"}}
    return keys_and_database(release, directory) | {
        "node": {"legalName": legal_name(release), "p2pAddress": f"{release}:10002", "mode": mode},
        "network": {"configMap": "network"},
        "config": "rpcUsers = [{ user = test, password = ${RPC_PASSWORD}, permissions = [ALL] }]",
        "env": [{"name": "RPC_PASSWORD", "valueFrom": password}],
    }


def shell(release, command):
    login = "--tls-trust ca.crt -u test --password-file password"
    return run(f"quorate shell -a {release}-rpc:10003 {login} '{command}'")


def members(workload):
    return [
        pod
        for name, pod in sorted(pods.items())
        if name.startswith(f"{workload}-") and not pod.deleted.is_set()
    ]


def await_healthy(workload, count):
    budget = f"/apis/policy/v1/namespaces/default/poddisruptionbudgets/{workload}"
    until(lambda: api(budget)["status"]["currentHealthy"] == count)


def evict(pod, query=""):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
    return api(f"{pod.path}/eviction{query}", eviction)


def restart(pod):
    until(lambda: evict(pod))
    until(lambda: pods[pod.name] is not pod)


def stop(release, server):
    """Stops a server for maintenance, and returns its new pod."""
    name = f"{release}-{server}"
    create("configmaps", f"{release}-stopped", {name: b"yes"})
    restart(pods[name])
    until(lambda: pods[name].container)
    return pods[name]


def scrape(workload):
    """Applies a ServiceMonitor. Returns each target's `job`, `quorate` label and metrics."""
    path = "/apis/monitoring.coreos.com/v1/namespaces/default/servicemonitors"
    monitor = api(f"{path}/{workload}")["spec"]
    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    [service] = api(f"{CORE}/services?labelSelector={selector}")["items"]
    [endpoint] = monitor["endpoints"]
    headers = {}
    if secret := endpoint.get("authorization", {}).get("credentials"):
        token = cluster.read("secrets", secret["name"])[secret["key"]]
        headers["Authorization"] = f"Bearer {token.decode()}"
    for ip, port in cluster.endpoints(service["metadata"]["name"], endpoint["port"]):
        labels = {
            "__meta_kubernetes_namespace": "default",
            "__meta_kubernetes_service_name": service["metadata"]["name"],
            "__meta_kubernetes_pod_name": next(pod.name for pod in pods.values() if pod.ip == ip),
        }
        for rule in endpoint["relabelings"]:
            sources = [labels[name] for name in rule.get("sourceLabels", [])]
            joined = rule.get("separator", ";").join(sources)
            labels[rule["targetLabel"]] = rule.get("replacement", joined)
        request = urllib.request.Request(f"http://{ip}:{port}/metrics", headers=headers)
        yield labels["job"], labels["quorate"], get(request)


def helm_test(release, *workloads):
    """Runs `helm test`, after adding the DNS records of the workloads' headless Services."""
    for workload in workloads:
        for pod in members(workload):
            run(f"echo {pod.ip} {workload} >>hosts")
    return run(f"helm test {release} --timeout 2m")


def install_network_services(release):
    write_config(f"{release}/network.conf", 'address = "127.0.0.1:10000"')
    root = f"--dir {release}-root --password-file password"
    run(f"""
        quorate network root create {root} --name "CN=Root CA, O=Operator, L=Oslo, C=NO"
        quorate network signers request -b {release} --name "O=Operator, L=Oslo, C=NO" --out {release}
        quorate network root sign {root} {release}/doorman.csr {release}/network-map.csr
        quorate network signers import -b {release} {release}/doorman.pem {release}/network-map.pem
    """)
    values = keys_and_database(release, release) | {"component": "network-services"}
    helm(release, values | {"config": "pollingInterval = 1s"}, "--wait")


def log(pod):
    return (cluster.LOGS / f"{pod.name}.log").read_text()


def await_registration(release, earlier):
    """Returns a pod of the registration Job that is not among the `earlier` ones."""
    return until(lambda: [it for it in members(f"{release}-registration") if it not in earlier])[0]


def await_phase(pod, phase):
    until(lambda: api(pod.path)["status"]["phase"] == phase)


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        start_cluster()

    def tearDown(self):
        failures = cluster.failures.copy()
        cluster.failures.clear()
        cluster.unschedulable.clear()
        run("helm list --short | xargs --no-run-if-empty helm uninstall")
        self.assertEqual(failures, [])

    def check_targets(self, workload, jobs, label):
        found = [target[:2] for target in scrape(workload)]
        self.assertCountEqual(found, [(f"default/{job}", label) for job in jobs])
        if label != "orderer":
            with self.assertRaisesRegex(OSError, "401"):
                get(f"http://{members(workload)[0].ip}:10006/metrics")

    def check_upgrade(self, release, values, *workloads):
        """Checks that an upgrade replaces all pods of each workload, and only one at a time."""
        old = {name: {pod.uid for pod in members(name)} for name in workloads}
        replacements, shortages = set(), set()
        helm(release, values)

        def is_complete():
            listed, complete = api(f"{CORE}/pods")["items"], True
            for name, uids in old.items():
                ready = {
                    pod["metadata"]["uid"]
                    for pod in listed
                    for condition in pod["status"].get("conditions", [])
                    if pod["metadata"]["name"].startswith(name)
                    and "deletionTimestamp" not in pod["metadata"]
                    and (condition["type"], condition["status"]) == ("Ready", "True")
                }
                # A pod may be briefly unready while it takes over, but it must still be running.
                running = uids & {pod.uid for pod in members(name)}
                replacements.update(ready - uids)
                proven = replacements & {pod.uid for pod in members(name)}
                if len(running | proven) < len(uids) - 1:
                    shortages.add(name)
                complete &= len(ready - uids) == len(uids)
            return complete

        until(is_complete)
        self.assertEqual(shortages, set())

    def check_evictions(self, workload, count):
        """Checks that any pod can be evicted, but a second one only after the first is back."""
        await_healthy(workload, count)
        first, *others = members(workload)
        for pod in others:
            until(lambda: evict(pod, "?dryRun=All"))
        cluster.unschedulable.add(workload)
        until(lambda: evict(first))
        until(first.deleted.is_set)

        def is_protected():
            with self.assertRaisesRegex(OSError, "429 .*disruption budget"):
                evict(others[0], "?dryRun=All")
            return True

        until(is_protected)
        cluster.unschedulable.clear()
        await_healthy(workload, count)
        until(lambda: evict(others[0], "?dryRun=All"))

    def check_node(self, mode, use_hooks=True):
        values = node_values(mode, mode, f"network/{mode}")
        workload = f"{mode}-node"
        helm(mode, values, "--wait")
        until(lambda: shell(mode, "run nodeInfo"))
        # No connection may go to a standby.
        for _ in range(10):
            get(f"https://{mode}-rpc:10004/")
        self.check_targets(workload, [workload] * 2, "node")
        active = sum("\nquorate_ready 1" in metrics for _, _, metrics in scrape(workload))
        self.assertEqual(active, 2 if mode == "hot-hot" else 1)

        change = {"config": values["config"] + "\nlogging.json = true"}
        self.check_upgrade(mode, change | {"migration": {"useHelmHooks": use_hooks}}, workload)
        self.check_evictions(workload, 2)
        self.assertIn(legal_name(mode), until(lambda: shell(mode, "run nodeInfo")))

    def test_hot_cold(self):
        self.check_node("hot-cold")
        self.check_evictions("hot-cold-proxy", 2)

    def test_hot_warm(self):
        self.check_node("hot-warm")
        # A database outage fails no liveness probe and blocks no drain.
        sql('ALTER DATABASE "hot-warm" ALLOW_CONNECTIONS false')
        sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'hot-warm'")
        await_healthy("hot-warm-node", 0)
        for pod in members("hot-warm-node"):
            restart(pod)
        sql('ALTER DATABASE "hot-warm" ALLOW_CONNECTIONS true')
        await_healthy("hot-warm-node", 2)

    def test_hot_hot(self):
        self.check_node("hot-hot", use_hooks=False)
        helm("hot-hot", {"image": {"tag": "next"}}, "--wait", "--wait-for-jobs")
        helm("hot-hot", {"service": {"type": "LoadBalancer"}, "node": {"replicas": 3}})
        await_healthy("hot-hot-node", 3)

    def test_optional_values(self):
        priority = {"metadata": {"name": "ledger"}, "value": 1000}
        api("/apis/scheduling.k8s.io/v1/priorityclasses", priority)
        values = node_values("custom", "hot-warm", "network/custom") | CUSTOM | INGRESS
        helm("renamed", values, "--wait")
        self.check_targets("custom-node", ["custom-node"] * 2, "node")
        until(lambda: get("https://custom-console:10004/console/login"))
        helm_test("renamed", "custom-node")
        # The API server would reject a change of a selector or a volume claim template.
        self.check_upgrade("renamed", {"commonLabels": {"team": "other"}}, "custom-node")

    def test_backup_and_restore(self):
        values = node_values("restored", "hot-hot", "network/restored")
        values["node"]["replicas"] = 1
        values["database"]["secret"] = "owner"
        helm("restored", values, "--wait")
        pods["restored-node-1"].exec("quorate node backup --to backup")
        stop("restored", "node-1").exec("""
            find backup -type f -name nodekeystore.json | grep .
            quorate node restore --from backup --overwrite
        """)

    def test_notary_cluster(self):
        create("secrets", "notary", files("*.tgz"))
        values = {"notaryCluster": {"secret": "notary"}, "network": {"configMap": "network"}}
        helm("notary", values | {"component": "notary-cluster"})
        forwarded = []
        for name in [f"notary-orderer-{n}" for n in (1, 2, 3)]:
            until(lambda: pods[name].container and pods[name].exec("quorate orderer status"))
            self.assertFalse(pods[name].probe("readinessProbe"))
            forwarded.append(cluster.port_forward(name, 7053))
        create_channel = "quorate notary cluster create-channel --admin-dir network/notary-admin"
        until(lambda: run(f"{create_channel} --orderers {','.join(forwarded)}"))
        workloads = ["notary-orderer", "notary-worker"]
        for workload in workloads:
            await_healthy(workload, 3)
        pods["notary-worker-1"].exec(f"grep -x 'notary.maxDepositSize = {75 << 30}' node.conf")
        self.check_targets("notary-orderer", ["notary-orderer"] * 3, "orderer")
        self.check_targets("notary-worker", [f"notary-worker-{n}" for n in (1, 2, 3)], "node")
        self.check_upgrade("notary", {"image": {"tag": "next"}}, *workloads)
        for workload in workloads:
            self.check_evictions(workload, 3)

        # An orderer loses its data, and is restored while it is stopped.
        pods["notary-orderer-1"].exec("quorate orderer backup --to backup")
        stopped = stop("notary", "orderer-3")
        until(lambda: stopped.exec("ls /generated/orderer.yaml"))
        run("cd volumes/data-notary-orderer-3 && rm -r ./* && mv ../data-notary-orderer-1/backup .")
        stopped.exec("quorate orderer restore --from backup")
        self.assertEqual(stopped.container["name"], "prepare")
        api(f"{CORE}/configmaps/notary-stopped", method="DELETE")
        restart(stopped)
        await_healthy("notary-orderer", 3)
        until(lambda: pods["notary-worker-1"].exec("quorate node ping --notary"))
        until(lambda: helm_test("notary", *workloads))

    def test_network_services(self):
        install_network_services("services")
        self.check_targets("services-network", ["services-network"] * 2, "network")

        url = "https://services:10000"
        services = f'networkServices {{ doormanURL = "{url}", networkMapURL = "{url}" }}'
        trust = "networkServices.caCertificatesPath"
        write_config("member/node.conf", f'{identity("member")}{services}, {trust} = ../ca.crt')
        register = "quorate node -b member register -t services-root/network-root.pem"
        run(f"{register} --no-wait || [ $? = 3 ]")
        operator = members("services-network")[0]
        operator.exec(f"quorate network requests approve '{legal_name('member')}'")
        run(register)
        operator.exec("quorate network parameters set")
        values = node_values("member", "hot-hot", "member") | {"network": {"url": url}}
        helm("member", values | {"config": f"{trust} = /tls/ca.crt"})
        await_healthy("member-node", 2)

        self.check_upgrade("services", {"config": "pollingInterval = 2s"}, "services-network")
        self.check_evictions("services-network", 2)
        until(lambda: "\nquorate_network_map_listed 1" in next(scrape("member-node"))[2])
        for workload, rules in [("services-network", "network-services"), ("member-node", "members")]:
            _, _, metrics = next(scrape(workload))
            text = (DEPLOY / f"prometheus/rules/{rules}.yaml").read_text()
            for name in re.findall(r"quorate_\w+", text):
                self.assertTrue(f"# TYPE {name} " in metrics, f"{workload} lacks {name}")

    def test_registration(self):
        install_network_services("doorman")
        operator = members("doorman-network")[0]
        operator.exec("quorate network parameters set")
        # There is no such directory, so the node's Secret is empty.
        values = node_values("joiner", "hot-hot", "joiner") | {
            "network": {"url": "https://doorman:10000"},
            "registration": {
                "enabled": True,
                "networkRoot": (WORK / "doorman-root/network-root.pem").read_text(),
            },
            "config": "networkServices.caCertificatesPath = /database/ca.crt",
        }
        helm("joiner", values)
        seen = []

        def next_pod():
            seen.append(await_registration("joiner", seen))
            return seen[-1]

        def request(pod):
            """Returns the key's fingerprint and the request's ID."""
            return until(lambda: re.search(r"(?s)key of .* is (\w+)\..*equest (\w{16,})", log(pod))).groups()

        # An eviction and a reinstallation both resume the first request.
        first = request(next_pod())
        evict(seen[-1])
        self.assertEqual(request(next_pod()), first)
        run("helm uninstall joiner")
        until(seen[-1].deleted.is_set)
        helm("joiner", values)
        self.assertEqual(request(next_pod()), first)
        self.assertEqual(operator.exec("quorate network requests list").count("O=joiner"), 1)
        until(lambda: "Waiting for the registration" in log(pods["joiner-node-1"]))

        # The keys also survive a failure between the approval and the update of the Secret.
        bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"
        api(f"{bindings}/joiner-registration", method="DELETE")
        operator.exec(f"quorate network requests approve {first[1]}")
        await_phase(seen[-1], "Failed")
        self.assertIn("403 Forbidden", log(seen[-1]))
        volume = "volumes/joiner-registration/certificates"
        keys = files(f"{volume}/[!.]*")
        helm("joiner", {})
        until(lambda: cluster.read("secrets", "joiner") == keys)
        until(lambda: not (WORK / volume).exists())
        await_healthy("joiner-node", 2)
        until(lambda: "\nquorate_network_map_listed 1" in next(scrape("joiner-node"))[2])

        # A copy of the pod's files is enough for a renewal elsewhere.
        pods["joiner-node-1"].exec("tar -chf copy.tar node.conf certificates/*")
        variables = dict.fromkeys(["DB_USER", "DB_PASSWORD", "OPERATIONS_TOKEN"], TOKEN)
        variables |= {"KEY_STORE_PASSWORD": PASSWORD, "TRUST_STORE_PASSWORD": TRUST_PASSWORD}
        run("mkdir copy && tar -C copy -xf volumes/data-joiner-node-1/copy.tar")
        run("sed -i 's|= /database/|= ../|' copy/node.conf && quorate keys renew -b copy", env=os.environ | variables)

        for verb, name, allowed in [
            ("patch", "joiner", True),
            ("delete", "joiner", False),
            ("get", "passwords", False),
            ("create", "", False),
            ("list", "", False),
        ]:
            access = {"namespace": "default", "resource": "secrets", "verb": verb, "name": name}
            user = "system:serviceaccount:default:joiner-registration"
            review = {"spec": {"user": user, "resourceAttributes": access}}
            status = api("/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]
            self.assertEqual(status["allowed"], allowed, access)

        # A later Job keeps the keys, and does not replace lost ones with a second identity.
        seen.extend(members("joiner-registration"))
        cluster.unschedulable.add("joiner-node")
        helm("joiner", {"image": {"tag": "next"}})
        await_phase(next_pod(), "Succeeded")
        self.assertEqual(cluster.read("secrets", "joiner"), keys)
        api(f"{CORE}/secrets/joiner", {"data": None}, "PATCH")
        helm("joiner", {"image": {"tag": "last"}})
        await_phase(next_pod(), "Failed")
        self.assertIn("restore it from your backup", log(seen[-1]))
        self.assertFalse((WORK / volume).exists())

        logs = "".join(log(pod) for pod in seen)
        self.assertNotIn(PASSWORD, logs)
        for content in [keys["nodekeystore.json"], keys["sslkeystore.json"]]:
            self.assertNotIn(base64.b64encode(content)[:64].decode(), logs)
            self.assertNotIn(max(content.decode().split('"'), key=len), logs)

    def test_apps(self):
        # Every build must load the packages of earlier releases, so this one needs no compiler.
        archive = min(DEPLOY.parent.glob("fixtures/releases/*/package.tar.gz"))
        run(f"mkdir corpus && tar -C corpus -xf {shlex.quote(str(archive))}")
        [package] = WORK.glob("corpus/**/*.qapp")
        [signer] = json.loads(run(["quorate", "app", "inspect", "--json", package]))["signers"]
        values = node_values("apps", "hot-hot", "network/apps")
        values["config"] += f"""
            builtInApps = []
            cordapps {{ replaceBuiltIn = [cash], signers.cash = ["{signer}"] }}
        """
        helm("apps", values, "--wait")

        def installed(pod):
            login = "--tls-trust ca.crt --tls-server-name apps-rpc -u test --password-file password"
            listing = json.loads(run(f"quorate app list --json -a {pod.ip}:10003 {login}"))
            self.assertEqual(listing["rejected"], [])
            return "cash" in [app["name"] for app in listing["apps"] if app["package"]]

        def check_instances():
            await_healthy("apps-node", 2)
            for pod in members("apps-node"):
                until(lambda: installed(pod))
                self.assertEqual(pod.exec("ls cordapps"), "cash.qapp\n")

        self.assertFalse(until(lambda: [installed(pods["apps-node-1"])])[0])
        # The node's database user cannot create the package's tables, so the migration must.
        (WORK / "packages").mkdir()
        (WORK / "packages/cash.qapp").write_bytes(package.read_bytes())
        cluster.images["vendor/app:1"] = {"/apps": WORK / "packages"}
        self.check_upgrade("apps", {"apps": {"images": ["vendor/app:1"]}}, "apps-node")
        check_instances()
        restart(pods["apps-node-1"])
        check_instances()

    def test_invalid_values_are_refused(self):
        values = node_values("invalid", "hot-warm", "network/hot-warm")
        version = run("quorate --version").split()[1]
        self.assertIn(f'image: "quorate:{version}"', helm("invalid", values, "--dry-run=server"))
        for setting, reason in [
            ("node.mode=hot", "must be one of"),
            ("node.replica=3", "'replica' not allowed"),
            ("keys.secret=", "set keys.secret"),
            ("tls.secret=", "set tls.secret"),
            ("operations.secret=", "set operations.secret"),
            ("network.url=http://services", "exactly one of"),
            ("database.url=jdbc:postgresql://db/a?password=b", "contains credentials"),
        ]:
            with self.assertRaisesRegex(AssertionError, reason):
                helm("invalid", values, "--dry-run=server", "--set", setting)

    def test_namespace_refuses_unrestricted_pods(self):
        pod = {"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
        with self.assertRaisesRegex(OSError, "violates PodSecurity"):
            api(f"{CORE}/pods", pod)


NODE = {
    "node": {"legalName": legal_name("a"), "p2pAddress": "a:10002"},
    "network": {"configMap": "network"},
    "keys": {"secret": "keys", "passwordSecret": "passwords"},
    "tls": {"secret": "tls"},
    "database": {"url": "jdbc:postgresql://db/a", "secret": "database"},
}
VARIANTS = {
    "hot-warm": NODE,
    "hot-hot": NODE | {"node": NODE["node"] | {"mode": "hot-hot"}},
    "notary": {
        "component": "notary-cluster",
        "notaryCluster": {"secret": "notary"},
        "network": {"configMap": "network"},
    },
    "services": NODE | {"component": "network-services"},
}


def local(*command, input=None):
    """Runs a program that needs no cluster."""
    done = subprocess.run(command, input=input, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def offline_helm(command, variant, values, *arguments, chart=CHART):
    common = {"image": {"repository": "quorate"}, "operations": {"secret": "token"}}
    text = json.dumps(common | VARIANTS[variant] | values)
    return local("helm", command, "release", chart, "-f", "-", *arguments, input=text)


def render(variant, values, *arguments, chart=CHART):
    """Returns the objects by kind and name."""
    text = offline_helm("template", variant, values, *arguments, chart=chart)
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(text) if it}


def pod_templates(objects):
    for (kind, _), item in objects.items():
        if kind in ["StatefulSet", "Deployment", "Job"]:
            yield item["spec"]["template"]
        elif kind == "Pod":
            yield item


def role(labels):
    return labels.get("app.kubernetes.io/component", "release")


def admitted(objects):
    """Returns the sources that the NetworkPolicies admit, by role and port."""

    def describe(source):
        if "ipBlock" in source:
            return "peers"
        selector = source["podSelector"]
        return role(selector["matchLabels"]) if selector else "namespace"

    found = {}
    for (kind, _), item in objects.items():
        if kind == "NetworkPolicy":
            target = role(item["spec"]["podSelector"]["matchLabels"])
            for rule in item["spec"]["ingress"]:
                sources = {describe(source) for source in rule.get("from", [])} or {"any"}
                for port in rule.get("ports", [{"port": "any"}]):
                    found.setdefault(f"{target}:{port['port']}", set()).update(sources)
    return {key: " ".join(sorted(sources)) for key, sources in found.items()}


class Render(unittest.TestCase):
    """These tests need no cluster."""

    def test_optional_objects_are_off_by_default(self):
        for variant in VARIANTS:
            objects = render(variant, {})
            kinds = {kind for kind, _ in objects}
            self.assertFalse(kinds & {"ServiceAccount", "Ingress", "PrometheusRule"})
            proxied = {"node:10006": "any", "node:any": "proxy"}
            self.assertEqual(admitted(objects), proxied if variant == "hot-warm" else {})

    def test_pod_values_reach_every_pod(self):
        for variant in VARIANTS:
            objects = render(variant, CUSTOM)
            for pod in pod_templates(objects):
                labels = pod["metadata"]["labels"]
                spec = pod["spec"]
                own = {key: text for key, text in labels.items() if key.startswith("app.")}
                self.assertEqual(labels, own | {"team": "payments", "tier": "backend"})
                self.assertIn(("ServiceAccount", spec["serviceAccountName"]), objects)
                self.assertEqual(spec["priorityClassName"], "ledger")
                selector = {"labelSelector": {"matchLabels": own}}
                terms = [OWN_TERM, selector | {"topologyKey": "kubernetes.io/hostname"}]
                self.assertEqual(spec["affinity"], {"podAntiAffinity": {REQUIRED: terms}})
                [constraint] = CUSTOM["topologySpreadConstraints"]
                self.assertEqual(spec["topologySpreadConstraints"], [constraint | selector])
                [container] = spec["containers"]
                if role(labels) != "proxy":
                    self.assertEqual(container["image"], f"quorate@{DIGEST}")
                if role(labels) != "test":
                    sidecar = spec["initContainers"][0]
                    self.assertEqual(sidecar, sidecar | SIDECAR | {"restartPolicy": "Always"})
                if role(labels) in ["migration", "orderer", "network"]:
                    self.assertIn({"name": "logs", "emptyDir": {}}, spec["volumes"])

    def test_affinity_without_the_built_in_rule(self):
        values = {"affinity": CUSTOM["affinity"], "antiAffinityTopologyKey": ""}
        for pod in pod_templates(render("hot-warm", values)):
            self.assertEqual(pod["spec"]["affinity"], CUSTOM["affinity"])

    def test_names_and_labels(self):
        for variant in VARIANTS:
            for (kind, name), item in render(variant, CUSTOM).items():
                self.assertRegex(name, "^account" if kind == "ServiceAccount" else "^custom")
                self.assertNotIn("release-", json.dumps(item))
                self.assertEqual(item["metadata"]["labels"]["team"], "payments")
                self.assertEqual(item["metadata"]["labels"]["app.kubernetes.io/name"], "ledger")
                for key in ["selector", "podSelector", "volumeClaimTemplates"]:
                    self.assertNotRegex(json.dumps(item.get("spec", {}).get(key)), "team|tier")

    def test_migration_hook_has_a_service_account(self):
        objects = render("hot-warm", CUSTOM)
        annotations = objects["ServiceAccount", "account-migration"]["metadata"]["annotations"]
        self.assertEqual((annotations["role"], annotations["helm.sh/hook-weight"]), ("ledger", "-1"))
        without_hooks = CUSTOM | {"migration": {"useHelmHooks": False}}
        for values in [without_hooks, {"serviceAccount": {"name": "account"}}]:
            objects = render("hot-warm", values)
            self.assertNotIn(("ServiceAccount", "account-migration"), objects)
            names = {pod["spec"]["serviceAccountName"] for pod in pod_templates(objects)}
            self.assertEqual(names, {"account"})

    def test_registration_separates_the_passwords_from_the_api_token(self):
        objects = render("hot-warm", CUSTOM | REGISTRATION)
        specs = {role(pod["metadata"]["labels"]): pod["spec"] for pod in pod_templates(objects)}
        spec = specs.pop("registration")
        self.assertNotRegex(json.dumps(specs), "custom-registration|serviceAccountToken")
        self.assertEqual(spec["serviceAccountName"], "custom-registration")
        self.assertIn(("ServiceAccount", "custom-registration"), objects)
        self.assertFalse(spec["automountServiceAccountToken"])
        self.assertNotIn("/api", json.dumps([it["volumeMounts"] for it in spec["initContainers"]]))
        self.assertNotIn("secretKeyRef", json.dumps(spec["containers"]))
        secrets = re.findall(r'"secretKeyRef": {"[^}]*"name": "(\w+)"', json.dumps(spec, sort_keys=True))
        self.assertEqual(set(secrets), {"passwords"})

    def test_apps_reach_nodes_workers_and_the_migration(self):
        for variant, expected in [("hot-warm", ["node", "migration"]), ("notary", ["worker"])]:
            found = [
                role(pod["metadata"]["labels"])
                for pod in pod_templates(render(variant, APPS))
                if "/node/cordapps" in json.dumps(pod["spec"]["containers"])
                and "vendor/app:1" in json.dumps(pod["spec"]["initContainers"])
            ]
            self.assertCountEqual(found, expected)

    def test_node_ports(self):
        for variant in VARIANTS:
            ports = [
                port["nodePort"]
                for (kind, _), item in render(variant, CUSTOM).items()
                if kind == "Service" and item["spec"].get("type") == "NodePort"
                for port in item["spec"]["ports"]
            ]
            self.assertCountEqual(ports, range(30100, 30106 if variant == "notary" else 30101))
        service = render("services", {"service": {"type": "NodePort"}})["Service", "release"]
        self.assertNotIn("nodePort", service["spec"]["ports"][0])

    def test_ingress(self):
        plain = {"tls": {"secret": ""}, "config": "# rpc-without-tls"}
        for variant, values, target, scheme in [
            ("hot-warm", {}, "proxy", "https"),
            ("hot-hot", plain, "node", "http"),
        ]:
            objects = render(variant, INGRESS | values)
            ingress = objects["Ingress", "release-console"]
            self.assertIn(scheme.upper(), ingress["metadata"]["annotations"].values())
            self.assertEqual(ingress["spec"]["tls"], [{"hosts": ["example.com"], "secretName": "b"}])
            [path] = ingress["spec"]["rules"][0]["http"]["paths"]
            self.assertEqual(path["path"], "/console")
            backend = path["backend"]["service"]
            service = objects["Service", backend["name"]]["spec"]
            self.assertEqual(role(service["selector"]), target)
            [port] = service["ports"]
            self.assertEqual([backend["port"]["name"], port["name"], port["appProtocol"]], [scheme] * 3)

    def test_network_policies(self):
        peers = "peers release"
        operations = "namespace test"
        expected = {
            "hot-warm": {"proxy:10002": peers, "proxy:10003": "namespace", "proxy:10004": "namespace"}
            | {f"node:{port}": "proxy" for port in (10002, 10003, 10004)}
            | {"node:10006": "namespace proxy test"},
            "hot-hot": {"node:10002": peers, "node:10003": "namespace", "node:10004": "namespace"}
            | {"node:10006": operations, "node:10007": "node"},
            "notary": {"worker:11002": peers, "worker:10006": operations}
            | {"orderer:7050": "orderer worker", "orderer:10006": operations},
            "services": {"network:10000": peers, "network:10006": operations},
        }
        for variant, sources in expected.items():
            objects = render(variant, {"networkPolicy": CUSTOM["networkPolicy"]})
            self.assertEqual(admitted(objects), sources)
        self.assertEqual(admitted(render("notary", CUSTOM))["orderer:7050"], peers)

        empty = {"networkPolicy": {"enabled": True, "clients": [], "monitoring": []}}
        objects = render("hot-hot", empty)
        sources = {"node:10002": "any", "node:10006": "test", "node:10007": "node"}
        self.assertEqual(admitted(objects), sources)
        self.assertIn("0.0.0.0:10007", json.dumps(objects["StatefulSet", "release-node"]))

    def test_packaged_chart_has_the_alert_rules(self):
        node = ["common", "nodes", "members", "notaries"]
        with tempfile.TemporaryDirectory() as directory:
            local("helm", "package", CHART, "--destination", directory)
            [package] = Path(directory).iterdir()
            for variant, names in [
                ("hot-warm", node),
                ("notary", [*node, "orderers"]),
                ("services", ["common", "network-services"]),
            ]:
                spec = render(variant, CUSTOM, chart=package)["PrometheusRule", "custom"]["spec"]
                local("promtool", "check", "rules", "/dev/stdin", input=json.dumps(spec))
                for name, group in zip(names, spec["groups"], strict=True):
                    text = (DEPLOY / f"prometheus/rules/{name}.yaml").read_text()
                    text = text.replace("runbook_url: ", "runbook_url: https://example.com/book/")
                    [source] = yaml.safe_load(text)["groups"]
                    for rule in source["rules"]:
                        jobs = "default/custom-(node|worker-[0-9]+|orderer|network)"
                        rule["expr"] = f'({rule["expr"].strip()}) and on (job) up{{job=~"{jobs}"}}'
                    self.assertEqual(group, source)

    def test_notes_and_test_pod(self):
        for variant, command, check in [
            ("hot-warm", "exec custom-node-1", "custom-node /readyz"),
            ("notary", "statefulset/custom-worker", "custom-worker /healthz"),
            ("services", "deployment/custom-network", "custom-network /readyz"),
        ]:
            output = offline_helm("install", variant, CUSTOM, "--dry-run=client")
            self.assertIn(command, output.split("NOTES:")[1])
            pod = render(variant, CUSTOM)["Pod", "custom-test"]
            self.assertEqual(pod["metadata"]["annotations"]["helm.sh/hook"], "test")
            self.assertIn(f"check {check}", pod["spec"]["containers"][0]["command"][-1])

    def test_oldest_kubernetes_version(self):
        render("hot-warm", {}, "--kube-version", "1.30.0-vendor")
        with self.assertRaisesRegex(AssertionError, "kubeVersion"):
            render("hot-warm", {}, "--kube-version", "1.29.9")

    def test_contradictory_values_are_refused(self):
        for variant, values, reason in [
            ("notary", INGRESS, "needs component: node"),
            ("notary", REGISTRATION, "needs component: node"),
            ("hot-warm", {"registration": REGISTRATION["registration"]}, "and network.url"),
            ("hot-warm", REGISTRATION | {"registration": {"enabled": True}}, "set registration"),
            ("services", APPS, "apps needs component"),
            ("hot-warm", {"ingress": {"enabled": True}}, "set ingress.host"),
            ("hot-warm", {"service": {"nodePort": 30100}}, "needs service.type"),
            ("hot-warm", {"prometheusRule": {"enabled": True}}, "needs serviceMonitor"),
            ("hot-warm", {"podLabels": {"app.kubernetes.io/name": "a"}}, "reserved"),
            ("hot-warm", {"image": {"digest": "latest"}}, "does not match"),
            ("hot-warm", {"fullnameOverride": "a.b"}, "no dots"),
        ]:
            with self.assertRaisesRegex(AssertionError, reason):
                render(variant, values)


if __name__ == "__main__":
    unittest.main()
