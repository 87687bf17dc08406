//! Checks that no crate has an import cycle between sibling modules, at any depth.
//!
//! A module stands for itself and all its descendants, and an import counts against the module that
//! defines the item, whichever `use` declarations lead there. The one exception is a module and its
//! own descendants, which may import each other: they are one unit, whose parts share the parent's
//! items. Test code is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use crate::crate_dirs;

/// The segments of a path. A module's path starts below the crate root.
type Segments = Vec<String>;

/// For each module, the siblings that it or one of its descendants imports.
type Imports = BTreeMap<Segments, BTreeSet<Segments>>;

/// Returns the text of a file, given its path below `src/`.
type ReadFile<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The longest chain of `use` declarations that is followed. One such as `use hex;` refers to itself.
const MAX_USE_CHAIN: usize = 16;

#[derive(Default)]
struct Module {
    /// The path behind each name that a `use` declaration introduces.
    aliases: BTreeMap<String, Segments>,
    /// Every path in the module's code.
    paths: Vec<Segments>,
}

#[derive(Default)]
struct Crate {
    modules: BTreeMap<Segments, Module>,
}

fn tokens(stream: TokenStream) -> Vec<TokenTree> {
    stream.into_iter().collect()
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

/// Returns whether `token` can be the last token of an item.
fn ends_item(token: &TokenTree) -> bool {
    is_punct(token, ';')
        || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

/// Returns whether the item after `attribute` is test code, or a second use of another module's file.
fn skips_item(attribute: &str) -> bool {
    attribute == "[cfg (test)]" || attribute.starts_with("[path =")
}

/// Returns the rest of `code` if it starts with `::`.
fn after_separator(code: &[TokenTree]) -> Option<&[TokenTree]> {
    match code {
        [TokenTree::Punct(first), second, rest @ ..]
            if first.as_char() == ':'
                && first.spacing() == Spacing::Joint
                && is_punct(second, ':') =>
        {
            Some(rest)
        }
        _ => None,
    }
}

impl Module {
    /// Records the path or the `use` tree at the start of `code`, and returns the rest of `code`.
    fn read_path<'a>(
        &mut self,
        mut path: Segments,
        mut code: &'a [TokenTree],
        is_use: bool,
    ) -> &'a [TokenTree] {
        loop {
            match code {
                [TokenTree::Group(list), rest @ ..] if is_use => {
                    let list = tokens(list.stream());
                    for item in list.split(|token| is_punct(token, ',')) {
                        if !item.is_empty() {
                            self.read_path(path.clone(), item, true);
                        }
                    }
                    return rest;
                }
                [TokenTree::Ident(segment), rest @ ..] => {
                    if segment != "self" || path.is_empty() {
                        path.push(segment.to_string());
                    }
                    code = rest;
                }
                _ => break,
            }
            match after_separator(code) {
                Some(rest) => code = rest,
                None => break,
            }
        }
        let name = match code {
            [TokenTree::Ident(keyword), name, ..] if keyword == "as" => Some(name.to_string()),
            [glob, ..] if is_punct(glob, '*') => None,
            _ => path.last().cloned(),
        };
        if let Some(name) = name.filter(|_| is_use) {
            self.aliases.insert(name, path.clone());
        }
        self.paths.push(path);
        code
    }
}

impl Crate {
    fn parse(read: ReadFile<'_>) -> Self {
        let mut parsed = Self::default();
        parsed.read_file(&[], read);
        parsed
    }

    fn read_file(&mut self, module: &[String], read: ReadFile<'_>) {
        let files = match module.join("/").as_str() {
            "" => ["lib.rs".to_owned(), "main.rs".to_owned()],
            path => [format!("{path}.rs"), format!("{path}/mod.rs")],
        };
        let text = files.iter().find_map(|file| read(file));
        let text = text.unwrap_or_else(|| panic!("none of {files:?} exists"));
        self.read_code(module, &tokens(text.parse().unwrap()), read);
    }

    fn read_code(&mut self, module: &[String], mut code: &[TokenTree], read: ReadFile<'_>) {
        self.modules.entry(module.to_vec()).or_default();
        while let [first, rest @ ..] = code {
            code = match (first, rest) {
                (TokenTree::Group(attribute), _) if skips_item(&attribute.to_string()) => {
                    let end = rest.iter().position(ends_item);
                    end.map_or(&[], |end| &rest[end + 1..])
                }
                (TokenTree::Group(group), _) => {
                    self.read_code(module, &tokens(group.stream()), read);
                    rest
                }
                (TokenTree::Ident(keyword), [TokenTree::Ident(name), body, rest @ ..])
                    if keyword == "mod" =>
                {
                    let child = [module, &[name.to_string()]].concat();
                    match body {
                        TokenTree::Group(body) => {
                            self.read_code(&child, &tokens(body.stream()), read);
                        }
                        _ => self.read_file(&child, read),
                    }
                    rest
                }
                (TokenTree::Ident(keyword), _) if keyword == "use" => {
                    self.modules.get_mut(module).unwrap().read_path(Vec::new(), rest, true)
                }
                (TokenTree::Ident(_), _) if after_separator(rest).is_some() => {
                    self.modules.get_mut(module).unwrap().read_path(Vec::new(), code, false)
                }
                _ => rest,
            };
        }
    }

    /// Returns the module that defines what `path` names in `module`. For an item of another crate,
    /// that is the last module on the way to it.
    fn resolve(&self, mut module: Segments, path: &[String], chain: usize) -> Segments {
        for (index, segment) in path.iter().enumerate() {
            let child = [&module[..], std::slice::from_ref(segment)].concat();
            match segment.as_str() {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                "self" => {}
                _ if self.modules.contains_key(&child) => module = child,
                _ => {
                    let alias = self.modules[&module].aliases.get(segment);
                    let Some(alias) = alias.filter(|_| chain < MAX_USE_CHAIN) else { break };
                    return self.resolve(module, &[alias, &path[index + 1..]].concat(), chain + 1);
                }
            }
        }
        module
    }

    fn imports(&self) -> Imports {
        let mut imports = Imports::new();
        for (from, module) in &self.modules {
            for path in &module.paths {
                let to = self.resolve(from.clone(), path, 0);
                // The paths do not differ if one module contains the other.
                if let Some(depth) = from.iter().zip(&to).position(|(from, to)| from != to) {
                    let siblings = imports.entry(from[..=depth].to_vec()).or_default();
                    siblings.insert(to[..=depth].to_vec());
                }
            }
        }
        imports
    }
}

/// Returns the modules of one cycle, with the first repeated at the end.
fn find_cycle(mut imports: Imports) -> Option<Vec<Segments>> {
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
fn modules_have_no_cycles() {
    let mut cycles = Vec::new();
    for (name, dir) in crate_dirs() {
        let parsed = Crate::parse(&|file| fs::read_to_string(dir.join("src").join(file)).ok());
        let mut imports = parsed.imports();
        while let Some(cycle) = find_cycle(imports.clone()) {
            let modules = Vec::from_iter(cycle.iter().map(|module| module.join("::")));
            cycles.push(format!("{name}: {}", modules.join(" imports ")));
            imports.remove(&cycle[0]);
        }
    }
    assert!(
        cycles.is_empty(),
        "move the shared items to the module that owns them, to remove these import cycles:\n{}",
        cycles.join("\n")
    );
}

#[test]
fn cycles_are_found_through_every_form_of_import() {
    // `a` imports `b`, and `b::d` imports `b::c`.
    let has_cycle = |b: &str, c: &str| {
        let b = format!("mod c; mod d; {b}");
        let files = BTreeMap::from([
            ("lib.rs", "mod a; mod b; pub use a::{First, A as Renamed};"),
            ("a.rs", "use crate::b::B;"),
            ("b/mod.rs", b.as_str()),
            ("b/c.rs", c),
            ("b/d.rs", "use super::c::C;"),
        ]);
        let parsed = Crate::parse(&|file| files.get(file).map(|text| (*text).to_owned()));
        find_cycle(parsed.imports()).is_some()
    };
    assert!(has_cycle("use crate::a::A;", ""));
    assert!(has_cycle("use crate::a::*;", ""));
    assert!(has_cycle("use crate::{b::{X, Y}, a::{self}};", ""));
    assert!(has_cycle("use crate::Renamed;", ""));
    assert!(has_cycle("fn f() { m!(crate::a::f()) }", ""));
    assert!(has_cycle("mod e { use super::super::a; }", ""));
    assert!(has_cycle("#[cfg(test)] mod tests; use crate::a;", ""));
    assert!(has_cycle("", "use super::super::a;"));
    assert!(has_cycle("", "use super::d::D;"));
    assert!(has_cycle("", "use crate::b; struct C(b::d::D);"));
    assert!(has_cycle("use self::d::D;", "use super::D;"));
    assert!(!has_cycle("use self::{c::C, d::D};", "use super::B;"));
    assert!(!has_cycle("use hex;", "use super::a;"));
    assert!(!has_cycle("/// See [`crate::a`].\nstruct B;", ""));
    assert!(!has_cycle("#[cfg(test)] mod t { use crate::a; }", ""));
}
