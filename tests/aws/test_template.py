"""Runs the instance script of deploy/aws/node.yaml through the life of a stack. Run scripts/test-aws."""

import hashlib
import json
import os
import re
import secrets
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import cloud
import yaml
from cloud import Database, Instance, Services, eventually, run

REPOSITORY = Path(__file__).resolve().parents[2]
STARTED = time.monotonic()
PASSWORDS = {name: secrets.token_hex(20) for name in ("admin", "database", "store", "rpc", "operations")}
os.environ["QUORATE_BINARY"] = os.path.abspath(os.environ["QUORATE_BINARY"])

# This loader drops the tags, so `!Ref X` becomes "X".
RESOURCES = yaml.load((REPOSITORY / "deploy/aws/node.yaml").read_text(), yaml.BaseLoader)["Resources"]


def properties(resource):
    return RESOURCES[resource]["Properties"]


def step(name):
    print(f"-- {name} ({time.monotonic() - STARTED:.0f} s elapsed)", flush=True)


def build_package():
    """Packs the parts of the Debian package that the script uses. scripts/test-packages tests the whole one."""
    run(
        """
        mkdir -p package/{DEBIAN,etc/quorate,lib/systemd/system,usr/bin}
        install --strip "$QUORATE_BINARY" package/usr/bin/quorate
        install "$1"/deploy/debian/postinst package/DEBIAN
        sed 's|/usr/local/bin/|/usr/bin/|' "$1/deploy/systemd/quorate-node.service" >package/lib/systemd/system/quorate-node.service
        printf '%s\\n' 'Package: quorate' 'Version: 1' 'Architecture: all' 'Maintainer: test' 'Description: test' >package/DEBIAN/control
        dpkg-deb -Znone --build package quorate.deb
        rm -r package
        """,
        REPOSITORY,
    )
    return hashlib.sha256(Path("quorate.deb").read_bytes()).hexdigest()


def create_node():
    """Returns the content of the node's secret, prepared as in docs/how-to/aws.md."""
    for name in ("store", "rpc"):
        Path(f"{name}-password").write_text(PASSWORDS[name])
    password_hash = run('"$QUORATE_BINARY" keys hash-password --password-file rpc-password')
    Path("network").mkdir()
    Path("network/PartyA_node.conf").write_text(f"""
        myLegalName = "O=PartyA, L=London, C=GB"
        devMode = false
        p2pAddress = "party-a.example:10002"
        keyStorePassword = "{PASSWORDS["store"]}"
        trustStorePassword = "{PASSWORDS["store"]}"
        operations.token = "{PASSWORDS["operations"]}"
        rpcUsers = [ {{ user = app, password = "{password_hash}", permissions = [ ALL ] }} ]
    """)
    cloud.issue_certificate("rpc", ["party-a.example"])
    run("""
        "$QUORATE_BINARY" network bootstrap --dir network
        cd network/PartyA
        cp ../../rpc.{pem,key} certificates
        echo 'rpcSettings.ssl { certificatePath = certificates/rpc.pem, keyPath = certificates/rpc.key }' >>node.conf
        tar -czf ../../node.tar.gz node.conf certificates network-parameters additional-node-infos
    """)
    secret = Path("node.tar.gz").read_bytes()
    assert len(secret) <= 65536, "the secret exceeds the limit of Secrets Manager"
    return secret


def user_data(values):
    script = properties("LaunchTemplate")["LaunchTemplateData"]["UserData"]["Fn::Base64"]
    return re.sub(r"\$\{(.*?)\}", lambda match: values[match[1]], script)


def is_healthy(instance, group):
    """Makes a target group's health check. The load balancer does not verify certificates."""
    address = (instance.address, group["HealthCheckPort"])
    if group["HealthCheckProtocol"] == "HTTPS":
        connection = HTTPSConnection(*address, timeout=3, context=ssl._create_unverified_context())
    else:
        connection = HTTPConnection(*address, timeout=3)
    try:
        connection.request("GET", group["HealthCheckPath"])
        return connection.getresponse().status == 200
    except OSError:
        return False


def serving_instance(instances):
    """Waits until every listener has exactly one healthy target, and calls that instance."""
    chosen = set()
    for listener in ("P2pListener", "RpcListener", "WebListener"):
        group = properties(properties(listener)["DefaultActions"][0]["TargetGroupArn"])
        [instance] = eventually(listener, lambda: [it for it in instances if is_healthy(it, group)])
        socket.create_connection((instance.address, group["Port"]), timeout=3).close()
        chosen.add(instance)
    [instance] = chosen
    shell = f"shell -a {instance.address}:{properties('RpcTargets')['Port']} -u app --password-file rpc-password"
    tls = "--tls-trust rpc-ca.pem --tls-server-name party-a.example"
    assert "PartyA" in run(f'"$QUORATE_BINARY" {shell} {tls} "run nodeInfo"')
    return instance


def test(cleanup):
    def launch(number):
        instance = Instance(number)
        cleanup.callback(instance.kill)
        instance.connect()
        instances.append(instance)
        return instance

    def set_up(instance):
        assert instance.run_user_data(script), instance.log.read_text()
        assert [it for it in Services.signals if instance.id in it][-1] == ("Instances", instance.id, "SUCCESS")

    step("preparing the stand-ins")
    instances = []
    cloud.create_network()
    Services.start()
    cloud.create_image(sys.argv[1])
    database = Database(properties("Database"), properties("DatabaseSettings")["Parameters"], PASSWORDS["admin"])
    stored = {
        "NodeSecretArn": create_node(),
        "DatabasePassword": PASSWORDS["database"],
        "Database.MasterUserSecret.SecretArn": json.dumps({"password": PASSWORDS["admin"]}),
    }
    values = {name: f"arn:aws:secretsmanager:{cloud.REGION}:1:secret:rds!{name}" for name in stored} | {
        "AWS::Region": cloud.REGION,
        "AWS::StackName": "party-a",
        "RestoredAdminSecretArn": "",
        "Database.Endpoint.Address": cloud.DATABASE_HOST,
        "PackageUrl": f"https://{cloud.PACKAGE_HOST}/quorate.deb",
        "PackageSha256": build_package(),
    }
    readable = properties("InstanceRole")["Policies"][0]["PolicyDocument"]["Statement"][0]["Resource"]
    # The condition `IsRestored` is false, so `!If` selects its last element.
    readable = [name if isinstance(name, str) else name[-1] for name in readable]
    Services.secrets = {values[name]: stored[name] for name in readable}
    Services.files = {
        values["PackageUrl"]: "quorate.deb",
        f"https://{cloud.TRUST_STORE_HOST}/{cloud.REGION}/{cloud.REGION}-bundle.pem": "rds-ca.pem",
    }
    script = user_data(values)

    step("two instances start at the same time, and one serves")
    with ThreadPoolExecutor() as pool:
        list(pool.map(set_up, [launch(1), launch(2)]))
    active = serving_instance(instances)
    [standby] = set(instances) - {active}

    step("the node has neither the administrator's rights nor the instance's role")
    assert database.query("SELECT has_schema_privilege('quorate', 'quorate', 'CREATE')") == "f"
    assert database.query("SELECT count(*) FROM pg_tables WHERE tableowner = 'quorate'") == "0"
    active.run(f"! grep -rqs {PASSWORDS['admin']} /etc /run /tmp /var/lib/quorate /var/log")
    active.run(f"""
        echo $$ >/sys/fs/cgroup/system.slice/quorate-node.service/cgroup.procs
        ! curl -s --max-time 1 -X PUT http://{cloud.METADATA}/latest/api/token
    """)

    step("running the script again changes nothing")
    state = "systemctl show -p MainPID quorate-node; cd /var/lib/quorate; stat -c '%n %z' *.conf certificates/*"
    leases = "SELECT count(*) FROM quorate.lease_history"
    before = (active.run(state), database.query(leases))
    set_up(active)
    assert (active.run(state), database.query(leases)) == before
    assert serving_instance(instances) is active

    step("the standby takes over after kill -9")
    active.kill()
    assert serving_instance([standby]) is standby

    step("a package with another checksum is not installed")
    replacement = launch(3)
    assert not replacement.run_user_data(user_data(values | {"PackageSha256": "0" * 64}))
    assert Services.signals[-1] == ("Instances", replacement.id, "FAILURE")
    replacement.run("test ! -e /usr/bin/quorate")

    step("a replacement has a high-water mark when it signals, and takes over")
    set_up(replacement)
    replacement.run("test -s /var/lib/quorate/high-water-mark")
    assert serving_instance([standby, replacement]) is standby
    standby.kill()
    assert serving_instance([replacement]) is replacement

    step("no log contains a secret")
    replacement.kill()
    for text in [script, database.log(), *(it.log.read_text() for it in instances)]:
        assert not [name for name, password in PASSWORDS.items() if password in text]


os.umask(0o022)
# Overlay mounts cannot nest, so the instances' files cannot be on a container's root file system.
run("mount -t tmpfs -o mode=755 tmpfs /run")
os.chdir("/run")
with ExitStack() as stack:
    test(stack)
print("The instance script passed.")
