//! Reads each file `cordapps/config/<name>.conf` as the section `apps.<name>`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_runtime::config::{Report, expand_dotted_keys, substitution_variables};
use quorate_runtime::hocon::{self, Environment, Kind, Object, Value};

const DIRECTORY: &str = "cordapps/config";

/// Adds the files to the configuration tree, so that overrides, obfuscation and backups cover them.
pub(crate) fn include(
    tree: &mut Value,
    base: &Path,
    environment: &Environment,
    report: &Report,
) -> Result<(), hocon::Error> {
    let directory = base.join(DIRECTORY);
    let files = list(&directory).unwrap_or_else(|error| {
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
            report.add_problem(
                None,
                "apps",
                format!("cannot list {}: {error}", directory.display()),
            );
        }
        Vec::new()
    });
    let Kind::Object(root) = &mut tree.kind else {
        return Ok(());
    };
    for (name, path) in files {
        let variables = substitution_variables(environment, base);
        let (settings, files) = hocon::parse_file_and_list(&path, &variables)?;
        report.add_files(files);
        let apps = root.entry("apps".to_owned()).or_insert_with(|| Value {
            origin: settings.origin.clone(),
            kind: Kind::Object(Object::new()),
        });
        let key = format!("apps.{name}");
        let conflict = match &mut apps.kind {
            Kind::Object(apps) => apps.insert(name, expand_dotted_keys(settings)),
            _ => Some(apps.clone()),
        };
        if let Some(other) = conflict {
            let reason = format!("is also set by {}; remove one of the two", path.display());
            report.add_problem(Some(other.origin), key, reason);
        }
    }
    Ok(())
}

/// Returns the application name and the path of each `.conf` file that is not hidden.
fn list(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".conf")
            && !name.starts_with('.')
        {
            files.push((name.to_owned(), entry.path()));
        }
    }
    files.sort();
    Ok(files)
}
