//! Installs a client package, and calls it through a program in `tests/clients`.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use quorate_devtools::local_network::RPC_USER;
use quorate_testkit::directory;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

use crate::faults::support::ensure_contains;
use crate::npm;

const TOOL_TIMEOUT: Duration = Duration::from_secs(900);
const CALL_TIMEOUT: Duration = Duration::from_secs(90);
const OPENSSL_ERRORS: [&str; 2] = ["signed certificate", "Hostname"];

/// Runs a program with arguments that are separated by spaces, and returns its output.
pub(super) async fn run(dir: &Path, program: impl AsRef<Path>, arguments: &str) -> String {
    let mut command = Command::new(program.as_ref());
    command.args(arguments.split(' ')).current_dir(dir);
    npm::run_with_timeout(TOOL_TIMEOUT, command).await
}

/// Returns the directory of a client package.
pub(super) fn package(language: &str) -> PathBuf {
    npm::scripts("../clients").join(language)
}

/// Returns the `bin` directory of a virtual environment with the pinned Python packages.
pub(super) async fn python_tools() -> Result<PathBuf> {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("python");
    fs::create_dir_all(&home)?;
    let install_lock = File::create(home.join("lock"))?;
    install_lock.lock()?;
    let bin = home.join("venv/bin");
    let installed = home.join("installed.txt");
    let suite = npm::scripts("clients");
    let requirements = fs::read(suite.join("requirements.txt"))?;
    if !fs::read(&installed).is_ok_and(|present| present == requirements) {
        run(&home, "python3", "-m venv --clear venv").await;
        run(&suite, bin.join("pip"), "install -r requirements.txt").await;
        fs::write(installed, requirements)?;
    }
    Ok(bin)
}

/// A project that has installed a client package, and whose programs have passed the type checker.
pub(super) struct Project {
    dir: TempDir,
    interpreter: PathBuf,
    /// The interpreter's arguments before the name of the program.
    flags: Vec<String>,
    extension: &'static str,
    /// How the language's TLS library describes an untrusted certificate, and a wrong host name.
    pub(super) tls_errors: [&'static str; 2],
}

impl Project {
    pub(super) async fn python() -> Result<Self> {
        let (dir, _) = Self::copy_sources("python", "py")?;
        let interpreter = python_tools().await?.join("python");
        let install = "-m pip install --no-deps --no-build-isolation --target . ./source";
        run(dir.path(), &interpreter, install).await;
        run(dir.path(), &interpreter, "-m mypy --strict quorate_client driver.py example.py").await;
        Ok(Self {
            dir,
            interpreter,
            flags: Vec::new(),
            extension: "py",
            tls_errors: OPENSSL_ERRORS,
        })
    }

    pub(super) async fn typescript() -> Result<Self> {
        let (dir, source) = Self::copy_sources("typescript", "mts")?;
        let modules = dir.path().join("node_modules");
        fs::create_dir(&modules)?;
        for entry in fs::read_dir(npm::install("typescript", &source).await)? {
            let entry = entry?;
            std::os::unix::fs::symlink(entry.path(), modules.join(entry.file_name()))?;
        }
        let archive = run(&source, "npm", "pack --silent").await;
        run(&source, "tar", &format!("xf {}", archive.trim())).await;
        fs::rename(source.join("package"), modules.join("quorate-client"))?;
        let compile = "--strict --skipLibCheck --module nodenext --lib es2025 --types node driver.mts example.mts";
        run(dir.path(), modules.join(".bin/tsc"), compile).await;
        let interpreter = "node".into();
        Ok(Self {
            dir,
            interpreter,
            flags: Vec::new(),
            extension: "mjs",
            tls_errors: OPENSSL_ERRORS,
        })
    }

    pub(super) async fn java() -> Result<Self> {
        let (dir, _) = Self::copy_sources("java", "java")?;
        // The script takes the licence from the checkout, so the copy cannot run.
        run(dir.path(), package("java").join("build"), ".").await;
        let gson = env::var("GSON_JAR").unwrap_or_else(|_| "/usr/share/java/gson.jar".to_owned());
        let class_path = format!("quorate-client-{}.jar:{gson}", env!("CARGO_PKG_VERSION"));
        let compile =
            format!("-Xlint:all -Werror -cp {class_path} -d classes driver.java example.java");
        run(dir.path(), "javac", &compile).await;
        let flags = vec![
            format!("--class-path=classes:{class_path}"),
            // This setting must not make the JDK repeat a call that is not idempotent.
            "-Djdk.httpclient.enableAllMethodRetry=true".to_owned(),
            // This setting must not make the client accept a certificate for another host.
            "-Djdk.internal.httpclient.disableHostnameVerification=true".to_owned(),
        ];
        let tls_errors = ["valid certification path", "No name matching"];
        Ok(Self { dir, interpreter: "java".into(), flags, extension: "java", tls_errors })
    }

    /// Returns a directory with the driver and the README's example, and the package's copy in it.
    fn copy_sources(language: &str, extension: &str) -> Result<(TempDir, PathBuf)> {
        let dir = TempDir::new()?;
        let suite = npm::scripts("clients");
        let source = dir.path().join("source");
        directory::copy(&package(language), &source)?;
        // A developer may have built the package in place.
        let _ = fs::remove_dir_all(source.join("node_modules"));
        let driver = format!("driver.{extension}");
        fs::copy(suite.join(&driver), dir.path().join(&driver))?;
        let readme = fs::read_to_string(source.join("README.md"))?;
        let example = readme.split("```").find_map(|part| part.strip_prefix(language));
        let example = example.context("the README has no example")?;
        fs::write(dir.path().join(format!("example.{extension}")), example)?;
        Ok((dir, source))
    }

    /// Runs the README's example against a local node, and returns its output.
    pub(super) async fn run_example(&self, port: u16) -> Result<String> {
        let file = format!("example.{}", self.extension);
        let path = self.dir.path().join(&file);
        let text = fs::read_to_string(&path)?
            .replace("localhost:10004", &format!("127.0.0.1:{port}"))
            .replace("\"me\"", &format!("{RPC_USER:?}"))
            .replace("\"secret\"", &format!("{RPC_USER:?}"));
        fs::write(path, text)?;
        Ok(npm::run_with_timeout(TOOL_TIMEOUT, self.command(&file)).await)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(&self.interpreter);
        command.args(&self.flags).arg(program).current_dir(self.dir.path());
        command
    }

    /// Starts a driver whose client has these options, with defaults for the user and the timeout.
    pub(super) async fn connect(&self, overrides: &Value) -> Result<Driver> {
        // Java would compile a source file again at every start.
        let program = match self.extension {
            "java" => "quorate.client.Driver".to_owned(),
            extension => format!("driver.{extension}"),
        };
        let mut child = tokio::process::Command::from(self.command(&program))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let replies = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut driver = Driver { child, replies };
        let millis = CALL_TIMEOUT.as_millis();
        let mut options =
            json!({ "user": RPC_USER, "password": RPC_USER, "callTimeoutMillis": millis });
        for (name, value) in overrides.as_object().unwrap() {
            options[name] = value.clone();
        }
        driver.call("connect", options).await?;
        Ok(driver)
    }
}

/// A process that executes one line `[method, arguments]` at a time, and prints `{"Ok": result}` or
/// `{"Err": message}`. The methods `next` and `cursor` apply to the feed that it opened last.
pub(super) struct Driver {
    child: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Driver {
    pub(super) async fn send(&mut self, method: &str, arguments: Value) -> Result<()> {
        let line = format!("{}\n", json!([method, arguments]));
        let input = self.child.stdin.as_mut().unwrap();
        Ok(input.write_all(line.as_bytes()).await?)
    }

    pub(super) async fn reply(&mut self) -> Result<Value> {
        let line = tokio::time::timeout(CALL_TIMEOUT * 2, self.replies.next_line()).await??;
        let line = line.context("the driver has exited")?;
        println!("{line:.300}");
        serde_json::from_str::<Result<Value, String>>(&line)?.map_err(|error| anyhow!(error))
    }

    pub(super) async fn call(&mut self, method: &str, arguments: Value) -> Result<Value> {
        self.send(method, arguments).await?;
        self.reply().await
    }

    pub(super) async fn get(&mut self, method: &str) -> Result<Value> {
        self.call(method, json!({})).await
    }
}

pub(super) fn ensure_error(reply: Result<Value>, class: &str, reason: &str) -> Result<()> {
    match reply {
        Ok(value) => bail!("expected {class}, but the call returned {value}"),
        Err(error) => ensure_contains(&error.to_string(), &[class, reason]),
    }
}
