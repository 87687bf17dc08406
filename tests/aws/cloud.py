"""Local stand-ins for the AWS services that the template uses. scripts/test-aws provides private namespaces.

An instance is a Debian root with systemd and the real AWS CLI, and RDS is a real PostgreSQL server.
"""

import base64
import json
import os
import re
import ssl
import subprocess
import threading
import time
from glob import glob
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

REGION = "eu-west-1"
GATEWAY = "10.0.0.1"
METADATA = "169.254.169.254"
DATABASE_HOST = "database.example"
PACKAGE_HOST = "packages.example"
TRUST_STORE_HOST = "truststore.pki.rds.amazonaws.com"
HTTPS_HOSTS = [
    PACKAGE_HOST,
    TRUST_STORE_HOST,
    f"secretsmanager.{REGION}.amazonaws.com",
    f"cloudformation.{REGION}.amazonaws.com",
]
LOGS = Path(os.environ["TEST_LOGS"])


def run(script, *arguments):
    """Runs a shell script, and returns its output."""
    command = ["bash", "-euo", "pipefail", "-c", script, "bash", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def eventually(description, condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timeout: {description}"
        time.sleep(0.1)
    return result


def issue_certificate(name, hosts):
    """Writes NAME.pem and NAME.key for `hosts`, and the certificate of their own CA to NAME-ca.pem."""
    run(
        """
        new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc "$@" 2>/dev/null; }
        new -subj "/CN=$1 CA" -keyout "$1-ca.key" -out "$1-ca.pem"
        new -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" -CA "$1-ca.pem" -CAkey "$1-ca.key" \
            -addext basicConstraints=CA:FALSE -addext "subjectAltName=$2"
        """,
        name,
        ",".join(f"DNS:{host}" for host in hosts),
    )


def create_network():
    run(f"""
        ip link set lo up
        ip link add vpc type bridge
        ip address add {GATEWAY}/24 dev vpc
        ip address add {METADATA}/32 dev vpc
        ip link set vpc up
    """)


class Database:
    """A server with a parameter group's settings. As on RDS, the administrator is not a superuser."""

    def __init__(self, properties, settings, password):
        self.programs = os.environ.get("TEST_POSTGRES_BIN") or max(glob("/usr/lib/postgresql/*/bin"))
        self.name = properties["DBName"]
        issue_certificate("rds", [DATABASE_HOST])
        run("install -d -o nobody postgres && chown nobody rds.key")
        self.program("initdb", "--no-sync", "--locale=C", "-E", "UTF8", "-U", "rdsadmin", "-A", "trust", "postgres")
        settings = dict(settings)
        kind = "hostssl" if settings.pop("rds.force_ssl") == "1" else "host"
        Path("postgres/pg_hba.conf").write_text(f"local all all trust\n{kind} all all all scram-sha-256\n")
        settings |= {
            "listen_addresses": GATEWAY,
            "unix_socket_directories": Path("postgres").absolute(),
            "ssl": "on",
            "ssl_cert_file": "../rds.pem",
            "ssl_key_file": "../rds.key",
            "log_statement": "ddl",
        }
        Path("postgres/postgresql.auto.conf").write_text("".join(f"{k} = '{v}'\n" for k, v in settings.items()))
        self.program("pg_ctl", "start", "-D", "postgres", "-l", "postgres/log")
        user = properties["MasterUsername"]
        create = f"CREATE ROLE {user} LOGIN CREATEDB CREATEROLE PASSWORD '{password}'"
        self.query(f"SET log_statement = none; {create}; CREATE DATABASE {self.name} OWNER {user}", "postgres")

    def program(self, name, *arguments):
        return run('setpriv --reuid nobody "$@"', f"{self.programs}/{name}", *arguments)

    def query(self, sql, database=None):
        script = '"$1/psql" -XqAt -v ON_ERROR_STOP=1 -h "$PWD/postgres" -U rdsadmin "$2" <<<"$3"'
        return run(script, self.programs, database or self.name, sql)

    def log(self):
        return Path("postgres/log").read_text()


class Services(BaseHTTPRequestHandler):
    """IMDSv2, Secrets Manager, CloudFormation's signals, and downloads."""

    secrets = {}
    files = {}
    signals = []

    @classmethod
    def start(cls):
        issue_certificate("web", HTTPS_HOSTS)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain("web.pem", "web.key")
        https = ThreadingHTTPServer((GATEWAY, 443), cls)
        https.socket = tls.wrap_socket(https.socket, server_side=True)
        for server in (https, ThreadingHTTPServer((METADATA, 80), cls)):
            threading.Thread(target=server.serve_forever, daemon=True).start()

    def respond(self, body, status=200):
        body = body if isinstance(body, bytes) else body.encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def do_PUT(self):
        self.respond("session-token")

    def do_GET(self):
        role = {"AccessKeyId": "ROLE", "SecretAccessKey": "key", "Token": "token", "Expiration": "2999-01-01T00:00:00Z"}
        metadata = {
            "/latest/meta-data/instance-id": f"i-{self.client_address[0]}",
            "/latest/meta-data/iam/security-credentials/": "role",
            "/latest/meta-data/iam/security-credentials/role": json.dumps(role),
        }
        if file := self.files.get(f"https://{self.headers['Host']}{self.path}"):
            self.respond(Path(file).read_bytes())
        elif self.path in metadata and self.headers["X-aws-ec2-metadata-token"] == "session-token":
            self.respond(metadata[self.path])
        else:
            self.respond("", 404)

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.headers["X-Amz-Target"] != "secretsmanager.GetSecretValue":
            signal = parse_qs(body)
            self.signals.append(tuple(signal[key][0] for key in ("LogicalResourceId", "UniqueId", "Status")))
            self.respond("<SignalResourceResponse/>")
        elif (secret := self.secrets.get(json.loads(body)["SecretId"])) is None:
            self.respond(json.dumps({"__type": "AccessDeniedException"}), 400)
        elif isinstance(secret, bytes):
            self.respond(json.dumps({"SecretBinary": base64.b64encode(secret).decode()}))
        else:
            self.respond(json.dumps({"SecretString": secret}))

    def log_message(self, *_):
        pass


def create_image(archive):
    """Unpacks the instances' root. It has no package sources, and already has the script's Debian packages."""
    hosts = f"127.0.0.1 localhost\n{GATEWAY} {DATABASE_HOST} {' '.join(HTTPS_HOSTS)}"
    run(
        """
        mkdir image cgroups
        mount -t cgroup2 none cgroups
        tar -xf "$1" -C image
        echo "$2" >image/etc/hosts
        truncate --size 0 image/etc/{apt/sources.list,resolv.conf}
        cat web-ca.pem >>image/etc/ssl/certs/ca-certificates.crt
        """,
        archive,
        hosts,
    )


class Instance:
    """A machine that has booted the image."""

    def __init__(self, number):
        self.name = f"instance-{number}"
        self.address = f"10.0.0.{10 + number}"
        self.id = f"i-{self.address}"
        self.log = LOGS / f"{self.name}.log"
        own_cgroup = re.search("^0::(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)[1]
        self.cgroup = run('mktemp -d "cgroups$1/quorate-test.XXXXXX"', own_cgroup)
        Path(self.name).mkdir()
        enter = 'echo $$ >"$0/cgroup.procs" && exec unshare --net --pid --mount --uts --ipc --cgroup --kill-child "$@"'
        boot = [Path(__file__).with_name("boot"), self.name, self.name, Path("image").absolute()]
        with self.log.open("a") as log:
            command = ["sh", "-c", enter, self.cgroup, *boot]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.init = eventually("init", lambda: run('pgrep -P "$1" || true', str(self.process.pid)))

    def connect(self):
        eventually("systemd", Path(f"/proc/{self.init}/root/run/systemd/private").exists)
        run(f"""
            ip link add {self.name} master vpc up type veth peer eth0 netns {self.init}
            nsenter --target {self.init} --net sh -ec '
                ip address add {self.address}/24 dev eth0
                ip link set eth0 up
                ip route add default via {GATEWAY}'
        """)

    def command(self, *words):
        environment = ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "AWS_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt"]
        # systemd accepts only clients in its own part of the cgroup tree.
        enter = ["sh", "-c", 'echo $$ >"$0/init.scope/cgroup.procs" && exec "$@"', self.cgroup]
        return [*enter, "nsenter", "--target", self.init, "--all", "env", "-i", *environment, *words]

    def run(self, script):
        return run('"$@"', *self.command("bash", "-ec", script))

    def run_user_data(self, script):
        """Runs `script` as cloud-init does, and returns whether it has succeeded."""
        Path(f"/proc/{self.init}/root/root/user-data").write_text(script)
        with self.log.open("a") as log:
            command = self.command("bash", "/root/user-data")
            result = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, timeout=75)
        return result.returncode == 0

    def kill(self):
        """Saves the logs, and ends all of the machine's processes with SIGKILL."""
        if self.process.poll() is None:
            with self.log.open("a") as log:
                logs = "journalctl --no-pager; cat /var/lib/quorate/logs/*"
                subprocess.run(self.command("sh", "-c", logs), stdout=log, stderr=log)
            os.kill(int(self.init), 9)
            self.process.wait()
            run('find "$1" -depth -type d -delete', self.cgroup)
