//! Checks that no crate has an import cycle between its top-level modules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{crate_dirs, sources};

/// For each top-level module, the top-level modules that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn tokens(stream: TokenStream) -> Vec<TokenTree> {
    stream.into_iter().collect()
}

/// Returns the rest of `tokens` if they start with `name::`.
fn after_segment<'a>(tokens: &'a [TokenTree], name: &str) -> Option<&'a [TokenTree]> {
    match tokens {
        [TokenTree::Ident(first), TokenTree::Punct(colon), _, rest @ ..]
            if first == name && colon.as_char() == ':' =>
        {
            Some(rest)
        }
        _ => None,
    }
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

/// Returns whether `token` can be the last token of an item.
fn ends_item(token: &TokenTree) -> bool {
    is_punct(token, ';')
        || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

/// Collects each `name` in `crate::name`, `crate::{name, ..}` and the equivalent `super::` paths,
/// outside test code. `depth` is the number of modules between `code` and the crate root.
fn collect_root_names(mut code: &[TokenTree], depth: usize, names: &mut BTreeSet<String>) {
    while let [first, rest @ ..] = code {
        let from_root = after_segment(code, "crate")
            .or_else(|| (0..depth).try_fold(code, |path, _| after_segment(path, "super")));
        match from_root.and_then(<[_]>::first) {
            Some(TokenTree::Group(list)) => {
                let list = tokens(list.stream());
                let paths = list.split(|token| is_punct(token, ','));
                names.extend(paths.filter_map(<[_]>::first).map(ToString::to_string));
            }
            name => names.extend(name.map(ToString::to_string)),
        }
        code = match (first, rest) {
            (TokenTree::Group(attribute), _) if attribute.to_string() == "[cfg (test)]" => {
                let end = rest.iter().position(ends_item);
                end.map_or(&[], |end| &rest[end + 1..])
            }
            (TokenTree::Ident(keyword), [_, TokenTree::Group(body), rest @ ..])
                if keyword == "mod" =>
            {
                collect_root_names(&tokens(body.stream()), depth + 1, names);
                rest
            }
            (TokenTree::Group(group), _) => {
                collect_root_names(&tokens(group.stream()), depth, names);
                rest
            }
            _ => rest,
        };
    }
}

/// Maps each name that the crate root imports with `use` to the first segment of its path.
fn reexports(root: &str) -> BTreeMap<String, String> {
    let mut origins = BTreeMap::new();
    for item in tokens(root.parse().unwrap()).split(|token| is_punct(token, ';')) {
        let Some(start) = item.iter().position(|token| token.to_string() == "use") else {
            continue;
        };
        let path = TokenStream::from_iter(item[start + 1..].iter().cloned()).to_string();
        let mut words = path
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|word| !["", "crate", "self"].contains(word));
        let module = words.next().unwrap();
        origins.extend(words.map(|name| (name.to_owned(), module.to_owned())));
    }
    origins
}

/// Returns the imports of a crate, given its root file and its other files by path below `src/`.
fn imports<'a>(root: &str, files: impl Iterator<Item = (&'a Path, &'a str)>) -> Imports {
    let mut names_by_module = Imports::new();
    for (path, text) in files {
        let path = path.with_extension("");
        let segments = path.iter().map(|segment| segment.to_str().unwrap());
        let module_path: Vec<&str> = segments.filter(|segment| *segment != "mod").collect();
        if !module_path.contains(&"tests") {
            let names = names_by_module.entry(module_path[0].to_owned()).or_default();
            collect_root_names(&tokens(text.parse().unwrap()), module_path.len(), names);
        }
    }
    let origins = reexports(root);
    let resolve = |name: &String| {
        let is_module = names_by_module.contains_key(name);
        is_module.then_some(name).or(origins.get(name)).cloned()
    };
    names_by_module
        .iter()
        .map(|(module, names)| {
            let imported = names.iter().filter_map(resolve);
            let others = imported.filter(|other| other != module);
            (module.clone(), others.collect())
        })
        .collect()
}

/// Returns the modules of one cycle, with the first repeated at the end.
fn find_cycle(mut imports: Imports) -> Option<Vec<String>> {
    // Remove modules without remaining imports. Every path through the rest leads into a cycle.
    while let Some((leaf, _)) = imports
        .iter()
        .find(|(_, imported)| !imported.iter().any(|other| imports.contains_key(other)))
    {
        imports.remove(&leaf.clone());
    }
    let mut path = vec![imports.keys().next()?];
    loop {
        let mut imported = imports[*path.last()?].iter();
        let next = imported.find(|other| imports.contains_key(*other))?;
        let repeated = path.iter().position(|module| *module == next);
        path.push(next);
        if let Some(start) = repeated {
            return Some(path.drain(start..).cloned().collect());
        }
    }
}

#[test]
fn top_level_modules_have_no_cycles() {
    let mut cycles = Vec::new();
    for (name, dir) in crate_dirs() {
        let src = dir.join("src");
        let root = fs::read_to_string(src.join("lib.rs")).unwrap_or_default();
        let sources = sources(&name);
        let files = sources
            .iter()
            .map(|(path, text)| (path.strip_prefix(&src).unwrap(), text.as_str()))
            .filter(|(path, _)| *path != "lib.rs" && *path != "main.rs");
        if let Some(cycle) = find_cycle(imports(&root, files)) {
            cycles.push(format!("{name}: {}", cycle.join(" imports ")));
        }
    }
    assert!(cycles.is_empty(), "import cycles:\n{}", cycles.join("\n"));
}

#[test]
fn cycles_are_found_through_every_form_of_import() {
    let has_cycle = |path: &str, text: &str| {
        let files = [("a.rs", "use crate::b::B;"), (path, text)];
        let files = files.iter().map(|(path, text)| (Path::new(path), *text));
        find_cycle(imports("pub use a::{First, A};", files)).is_some()
    };
    assert!(has_cycle("b.rs", "use crate::a::A;"));
    assert!(has_cycle("b.rs", "use crate::{b::{X, Y}, a::A};"));
    assert!(has_cycle("b.rs", "use crate::A;"));
    assert!(has_cycle("b.rs", "fn f() { m!(crate::a::f()) }"));
    assert!(has_cycle("b/mod.rs", "use super::a;"));
    assert!(has_cycle("b/c.rs", "use super::super::a;"));
    assert!(has_cycle("b.rs", "mod c { use super::super::a; }"));
    assert!(has_cycle("b.rs", "#[cfg(test)] mod tests; use crate::a;"));
    assert!(!has_cycle("b/c.rs", "use super::a;"));
    assert!(!has_cycle("b.rs", "/// See [`crate::a`].\nstruct B;"));
    assert!(!has_cycle("b.rs", "#[cfg(test)] mod t { use crate::a; }"));
}
