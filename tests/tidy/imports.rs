//! Import graph of a crate's production files, read from their `use` declarations and other paths, without the
//! compiler.
//!
//! - Re-exports are followed to the file that defines the item.
//! - A module may use what its parent modules define; that doesn't count as an import. The crate's root is an
//!   exception.
//! - Code under `#[cfg(test)]` doesn't count.

use std::collections::{BTreeMap, BTreeSet};

/// Source text by path from the root of the repository.
pub type Files = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Word(String),
    PathSeparator,
    Sign(char),
}

impl Token {
    fn is(&self, sign: char) -> bool {
        *self == Self::Sign(sign)
    }

    fn word(&self) -> Option<&str> {
        if let Self::Word(word) = self { Some(word) } else { None }
    }
}

/// Splits source text into tokens, without comments, literals and lifetimes.
fn tokens(text: &str) -> Vec<Token> {
    let chars: Vec<char> = text.chars().collect();
    let at = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let (mut found, mut i) = (Vec::new(), 0);
    while i < chars.len() {
        let begin = i;
        match at(i) {
            '/' if at(i + 1) == '/' => i += chars[i..].iter().take_while(|c| **c != '\n').count(),
            '/' if at(i + 1) == '*' => {
                let mut depth = 0;
                loop {
                    match (at(i), at(i + 1)) {
                        ('/', '*') => (depth, i) = (depth + 1, i + 2),
                        ('*', '/') => (depth, i) = (depth - 1, i + 2),
                        _ => i += 1,
                    }
                    if depth == 0 || i >= chars.len() {
                        break;
                    }
                }
            }
            '"' => {
                i += 1;
                while i < chars.len() && at(i) != '"' {
                    i += if at(i) == '\\' { 2 } else { 1 };
                }
                i += 1;
            }
            // A character literal, or a lifetime.
            '\'' if at(i + 1) == '\\' => i += 3 + chars[i + 3..].iter().take_while(|c| **c != '\'').count() + 1,
            '\'' if at(i + 2) == '\'' => i += 3,
            '\'' => i += 1 + chars[i + 1..].iter().take_while(|c| is_word(**c)).count(),
            ':' if at(i + 1) == ':' => {
                found.push(Token::PathSeparator);
                i += 2;
            }
            c if is_word(c) => {
                i += chars[i..].iter().take_while(|c| is_word(**c)).count();
                let word: String = chars[begin..i].iter().collect();
                let hashes = chars[i..].iter().take_while(|c| **c == '#').count();
                if ["r", "br", "cr"].contains(&word.as_str()) && at(i + hashes) == '"' {
                    // A raw string ends at a quote with as many hashes.
                    let end: String = std::iter::once('"').chain(std::iter::repeat_n('#', hashes)).collect();
                    let rest: String = chars[i + hashes + 1..].iter().collect();
                    let length = rest.find(&end).map_or(rest.chars().count(), |at| rest[..at].chars().count());
                    i += hashes + 1 + length + end.len();
                } else if !c.is_numeric() {
                    found.push(Token::Word(word));
                }
            }
            c => {
                if !c.is_whitespace() {
                    found.push(Token::Sign(c));
                }
                i += 1;
            }
        }
    }
    found
}

/// A module: a file, or a block within one.
#[derive(Debug, Default)]
struct Module {
    file: String,
    parent: Option<usize>,
    children: BTreeMap<String, usize>,
    /// Paths of `use` declarations, by the name that they define here.
    uses: BTreeMap<String, Vec<String>>,
    /// Paths of the modules that a `use …::*` names.
    globs: Vec<Vec<String>>,
    /// Names of the items that are defined here.
    items: BTreeSet<String>,
    /// Paths that occur in this module, and whether each is a re-export.
    paths: Vec<(Vec<String>, bool)>,
}

/// The modules of a crate, the root first.
#[derive(Debug, Default)]
struct Crate {
    modules: Vec<Module>,
    /// Files of modules under `#[cfg(test)]`.
    test_files: BTreeSet<String>,
}

/// The files that each file imports from.
pub type Imports = BTreeMap<String, BTreeSet<String>>;

/// Reads the import graph of the crate whose sources are in `folder`.
///
/// # Errors
/// There are files without a `mod` declaration.
pub fn imports(folder: &str, files: &Files) -> Result<Imports, String> {
    let own: Vec<&String> = files.keys().filter(|path| path.starts_with(&format!("{folder}/"))).collect();
    let root = ["lib.rs", "main.rs"].map(|name| format!("{folder}/{name}")).into_iter().find(|p| files.contains_key(p));
    let root = root.ok_or(format!("{folder} has neither lib.rs nor main.rs"))?;
    let mut parsed = Crate::default();
    parsed.add_file(root, None, folder.to_owned(), files);
    let known: BTreeSet<&String> = parsed.modules.iter().map(|module| &module.file).collect();
    let is_test = |path: &str| {
        parsed.test_files.iter().any(|file| path == file || path.starts_with(&format!("{}/", folder_of(file))))
    };
    let is_binary = |path: &str| path == format!("{folder}/main.rs");
    let unused: Vec<_> = own.iter().filter(|p| !known.contains(*p) && !is_test(p) && !is_binary(p)).collect();
    if !unused.is_empty() {
        return Err(format!("files without a `mod` declaration: {unused:?}"));
    }
    Ok(parsed.graph())
}

/// The folder that holds the child modules of a file.
fn folder_of(file: &str) -> &str {
    let (folder, name) = file.rsplit_once('/').unwrap_or(("", file));
    if ["lib.rs", "main.rs", "mod.rs"].contains(&name) { folder } else { file.trim_end_matches(".rs") }
}

impl Crate {
    fn add_file(&mut self, file: String, parent: Option<usize>, folder: String, files: &Files) -> usize {
        let id = self.modules.len();
        let tokens = tokens(files.get(&file).map_or("", String::as_str));
        self.modules.push(Module { file, parent, ..Module::default() });
        self.read(id, &tokens, &folder, files);
        id
    }

    /// Reads the items of one module. `folder` holds its child modules.
    fn read(&mut self, id: usize, tokens: &[Token], folder: &str, files: &Files) {
        let word = |i: usize| tokens.get(i).and_then(Token::word);
        let mut is_public = false;
        let mut i = 0;
        while i < tokens.len() {
            match &tokens[i] {
                Token::Sign('#') => {
                    let end = closing(tokens, i + 1 + usize::from(tokens.get(i + 1).is_some_and(|t| t.is('!'))));
                    let attribute: Vec<_> = tokens[i..end].iter().filter_map(Token::word).collect();
                    i = end;
                    if attribute.first() == Some(&"cfg") && attribute.contains(&"test") && !attribute.contains(&"not") {
                        let skipped = item_end(tokens, i);
                        self.note_test_modules(&tokens[i..skipped], folder, files);
                        i = skipped;
                    }
                    continue;
                }
                Token::Word(keyword) if keyword == "pub" => {
                    is_public = true;
                    i += 1;
                    if tokens.get(i).is_some_and(|token| token.is('(')) {
                        i = closing(tokens, i);
                    }
                    continue;
                }
                Token::Word(keyword) if keyword == "mod" => {
                    let name = word(i + 1).unwrap_or_default().to_owned();
                    let child = if tokens.get(i + 2).is_some_and(|token| token.is('{')) {
                        let end = closing(tokens, i + 2);
                        let child = self.modules.len();
                        let file = self.modules[id].file.clone();
                        self.modules.push(Module { file, parent: Some(id), ..Module::default() });
                        self.read(child, &tokens[i + 3..end - 1], &format!("{folder}/{name}"), files);
                        i = end;
                        child
                    } else {
                        i += 3;
                        self.add_file(file_of(folder, &name, files), Some(id), format!("{folder}/{name}"), files)
                    };
                    self.modules[id].children.insert(name, child);
                }
                Token::Word(keyword) if keyword == "use" => {
                    let end = i + tokens[i..].iter().take_while(|token| !token.is(';')).count();
                    self.read_use(id, &tokens[i + 1..end], &[], is_public);
                    i = end + 1;
                }
                Token::Word(first) => {
                    let is_item = ["fn", "struct", "enum", "union", "trait", "type", "const", "static", "macro_rules"];
                    if is_item.contains(&first.as_str()) {
                        let name = word(i + 1).or(word(i + 2)).unwrap_or_default().to_owned();
                        self.modules[id].items.insert(name);
                    }
                    let mut path = vec![first.clone()];
                    while tokens.get(i + 1) == Some(&Token::PathSeparator) {
                        let Some(next) = word(i + 2) else { break };
                        path.push(next.to_owned());
                        i += 2;
                    }
                    if path.len() > 1 {
                        self.modules[id].paths.push((path, false));
                    }
                    i += 1;
                }
                _ => i += 1,
            }
            is_public = false;
        }
    }

    /// Reads one tree of a `use` declaration, whose beginning is `before`.
    fn read_use(&mut self, id: usize, tree: &[Token], before: &[String], is_public: bool) {
        let mut path = before.to_vec();
        for (i, token) in tree.iter().enumerate() {
            match token {
                Token::Word(word) if word == "as" => {
                    let name = tree.get(i + 1).and_then(Token::word).unwrap_or_default();
                    return self.add_use(id, name.to_owned(), path, is_public);
                }
                Token::Word(word) if word == "self" && !path.is_empty() => {}
                Token::Word(word) => path.push(word.clone()),
                Token::Sign('*') => {
                    self.modules[id].paths.push((path.clone(), is_public));
                    return self.modules[id].globs.push(path);
                }
                Token::Sign('{') => {
                    let inner = &tree[i + 1..closing(tree, i) - 1];
                    let mut begin = 0;
                    while begin < inner.len() {
                        let end = list_item_end(inner, begin);
                        self.read_use(id, &inner[begin..end], &path, is_public);
                        begin = end + 1;
                    }
                    return;
                }
                _ => {}
            }
        }
        if let Some(name) = path.last().cloned() {
            self.add_use(id, name, path, is_public);
        }
    }

    fn add_use(&mut self, id: usize, name: String, path: Vec<String>, is_public: bool) {
        self.modules[id].paths.push((path.clone(), is_public));
        self.modules[id].uses.insert(name, path);
    }

    /// Records the file of a module that a skipped item declares.
    fn note_test_modules(&mut self, item: &[Token], folder: &str, files: &Files) {
        let at = item.iter().position(|token| token.word() == Some("mod"));
        if let Some(name) = at.and_then(|at| item.get(at + 1)?.word()) {
            self.test_files.insert(file_of(folder, name, files));
        }
    }

    /// The module that defines what a path means in a module; `None` for other crates and for local names.
    fn resolve(&self, from: usize, path: &[String], depth: usize) -> Option<usize> {
        let (first, mut rest) = path.split_first()?;
        let mut at = match first.as_str() {
            "crate" => 0,
            "self" => from,
            "super" => self.modules[from].parent?,
            _ => return self.find(from, path, depth),
        };
        while rest.first().is_some_and(|name| name == "super") {
            at = self.modules[at].parent?;
            rest = &rest[1..];
        }
        // A re-export that leads to no module comes from another crate.
        let is_reexport = rest.first().is_some_and(|name| self.modules[at].uses.contains_key(name));
        let found = self.find(at, rest, depth);
        if is_reexport { found } else { found.or(Some(at)) }
    }

    /// The module that defines a path that begins with a name known in module `at`.
    fn find(&self, at: usize, path: &[String], depth: usize) -> Option<usize> {
        let Some((name, rest)) = path.split_first() else { return Some(at) };
        let module = &self.modules[at];
        if let Some(child) = module.children.get(name) {
            return self.find(*child, rest, depth).or(Some(*child));
        }
        if module.items.contains(name) {
            return Some(at);
        }
        // The limit ends the search when two modules re-export each other's names.
        let depth = depth.checked_sub(1)?;
        if let Some(target) = module.uses.get(name) {
            return self.resolve(at, &[target, rest].concat(), depth);
        }
        module.globs.iter().find_map(|glob| {
            let target = self.resolve(at, glob, depth).filter(|target| *target != at)?;
            self.find(target, path, depth)
        })
    }

    fn is_within(&self, mut module: usize, ancestor: usize) -> bool {
        while module != ancestor {
            let Some(parent) = self.modules[module].parent else { return false };
            module = parent;
        }
        true
    }

    fn graph(&self) -> Imports {
        let mut graph: Imports = self.modules.iter().map(|module| (module.file.clone(), BTreeSet::new())).collect();
        for (id, module) in self.modules.iter().enumerate() {
            for (path, is_reexport) in &module.paths {
                let Some(target) = self.resolve(id, path, 16) else { continue };
                let file = &self.modules[target].file;
                let is_parent = target != 0 && self.is_within(id, target);
                if *file != module.file && !is_parent && !(*is_reexport && self.is_within(target, id)) {
                    graph.entry(module.file.clone()).or_default().insert(file.clone());
                }
            }
        }
        graph
    }
}

/// The file of a module that is declared by name.
fn file_of(folder: &str, name: &str, files: &Files) -> String {
    let nested = format!("{folder}/{name}/mod.rs");
    if files.contains_key(&nested) { nested } else { format!("{folder}/{name}.rs") }
}

/// The position after the bracket that closes the one at `open`.
fn closing(tokens: &[Token], open: usize) -> usize {
    let mut depth = 0;
    for (i, token) in tokens.iter().enumerate().skip(open) {
        match token {
            Token::Sign('(' | '[' | '{') => depth += 1,
            Token::Sign(')' | ']' | '}') => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return i + 1;
        }
    }
    tokens.len()
}

/// The position of the comma that ends an element of a list, or of the list's end.
fn list_item_end(tokens: &[Token], begin: usize) -> usize {
    let mut i = begin;
    while i < tokens.len() && !tokens[i].is(',') {
        i = if tokens[i].is('{') { closing(tokens, i) } else { i + 1 };
    }
    i
}

/// The position after the item, field or statement that begins at `begin`, its further attributes included.
fn item_end(tokens: &[Token], begin: usize) -> usize {
    let mut i = begin;
    while tokens.get(i).is_some_and(|token| token.is('#')) {
        i = closing(tokens, i + 1);
    }
    let mut first = i;
    if tokens.get(first).and_then(Token::word) == Some("pub") {
        first += 1;
        if tokens.get(first).is_some_and(|token| token.is('(')) {
            first = closing(tokens, first);
        }
    }
    // A field, a variant or an argument ends with a comma, in which an item may have some.
    let is_field = !tokens.get(first + 1).is_some_and(|token| token.word().is_some() || token.is('<') || token.is('!'));
    while i < tokens.len() {
        match &tokens[i] {
            Token::Sign(';') => return i + 1,
            Token::Sign(',') if is_field => return i + 1,
            Token::Sign('}' | ')' | ']') => return i,
            Token::Sign('{') => {
                let end = closing(tokens, i);
                // `use a::{b, c};` goes on after its block.
                return if tokens.get(end).is_some_and(|token| token.is(';')) { end + 1 } else { end };
            }
            Token::Sign('(' | '[') => i = closing(tokens, i),
            _ => i += 1,
        }
    }
    i
}

/// Groups of files that import each other, directly or through other files.
pub fn cycles(imports: &Imports) -> Vec<Vec<String>> {
    let reachable: BTreeMap<&String, BTreeSet<&String>> =
        imports.keys().map(|file| (file, reachable_from(file, imports))).collect();
    let mut found: Vec<Vec<String>> = Vec::new();
    for (file, targets) in &reachable {
        let cycle = targets.iter().filter(|target| reachable[**target].contains(file));
        let cycle: Vec<String> = cycle.map(ToString::to_string).collect();
        if !cycle.is_empty() && !found.contains(&cycle) {
            found.push(cycle);
        }
    }
    found
}

fn reachable_from<'a>(file: &String, imports: &'a Imports) -> BTreeSet<&'a String> {
    let (mut found, mut next) = (BTreeSet::new(), vec![file]);
    while let Some(file) = next.pop() {
        for target in imports.get(file).into_iter().flatten() {
            if found.insert(target) {
                next.push(target);
            }
        }
    }
    found
}

/// Imports of higher layers, and folders that are in no layer. `layers` has the folders of the crate, the highest
/// first. The root of the crate is above all of them, and the other files outside the folders are below.
pub fn layer_violations(folder: &str, layers: &[&[&str]], imports: &Imports) -> Vec<String> {
    let layer_of = |file: &str| match file.strip_prefix(folder)?.strip_prefix('/')? {
        "lib.rs" => Some(0),
        path => match path.split_once('/') {
            Some((top, _)) => layers.iter().position(|layer| layer.contains(&top)).map(|at| at + 1),
            None => Some(usize::MAX),
        },
    };
    let mut violations = Vec::new();
    for (file, targets) in imports {
        let Some(layer) = layer_of(file) else {
            violations.push(format!("{file} is in no layer"));
            continue;
        };
        let upward = targets.iter().filter(|target| layer_of(target).is_some_and(|target: usize| target < layer));
        violations.extend(upward.map(|target| format!("{file} must not import {target}")));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIB: (&str, &str) =
        ("lib.rs", "pub mod node; mod disk; mod types; pub use disk::Log; #[cfg(test)] mod simulation;");
    const TYPES: (&str, &str) = ("types.rs", "pub struct Entry;");

    fn crate_of(files: &[(&str, &str)]) -> Result<Imports, String> {
        let files = files.iter().map(|(name, text)| (format!("a/src/{name}"), (*text).to_owned())).collect();
        imports("a/src", &files)
    }

    /// Imports of each file, without the folder's name.
    fn edges(files: &[(&str, &str)]) -> Vec<String> {
        let short = |file: &String| file.trim_start_matches("a/src/").to_owned();
        let imports = crate_of(files).expect("a crate");
        let edges = imports.iter().flat_map(|(file, targets)| targets.iter().map(move |target| (file, target)));
        edges.map(|(file, target)| format!("{} {}", short(file), short(target))).collect()
    }

    #[test]
    fn follows_every_kind_of_path_to_the_defining_file() {
        let node = "use crate::{Log, types::{self, Entry as E}}; fn f() { crate::disk::sync::all(); }";
        let disk = "mod log; pub mod sync; pub use log::*; use super::types::Entry;";
        let log = "//! crate::node::Node\n/* use crate::node; */ pub struct Log; const S: &str = \"crate::node::X\";";
        let sync = "pub fn all() { let _ = super::Log; let c = '\"'; let _ = r#\"crate::node::Y\"#; }";
        let files =
            [LIB, TYPES, ("node.rs", node), ("disk/mod.rs", disk), ("disk/log.rs", log), ("disk/sync.rs", sync)];
        let expected = [
            "disk/mod.rs types.rs",
            "disk/sync.rs disk/log.rs",
            "node.rs disk/log.rs",
            "node.rs disk/sync.rs",
            "node.rs types.rs",
        ];
        assert_eq!(edges(&files), expected);
    }

    #[test]
    fn leaves_out_test_code_and_parent_modules() {
        let node = "mod child; pub struct Node { #[cfg(test)] log: crate::disk::Log, n: u8 }
            #[cfg(test)] use crate::disk::{Log, Log as L}; #[cfg(test)] mod tests { use crate::disk::Log; }";
        let child = "use super::Node; #[cfg(test)] fn f<T>(a: u8, b: u8) -> Option<T> { crate::disk::Log }";
        let simulation = "use crate::disk::Log;";
        let files = [
            LIB,
            TYPES,
            ("node.rs", node),
            ("node/child.rs", child),
            ("disk.rs", "pub struct Log;"),
            ("simulation.rs", simulation),
        ];
        assert_eq!(edges(&files), Vec::<String>::new());
    }

    #[test]
    fn leaves_out_reexports_of_other_crates() {
        let files = [("lib.rs", "mod node; pub use other as hashes;"), ("node.rs", "use crate::hashes::chain;")];
        assert_eq!(edges(&files), Vec::<String>::new());
    }

    #[test]
    fn finds_cycles_and_unused_files() {
        let (node, disk) = (("node.rs", "use crate::Log;"), ("disk.rs", "use crate::types::Entry; pub struct Log;"));
        let found = cycles(&crate_of(&[LIB, TYPES, node, disk]).expect("a crate"));
        assert!(found.is_empty(), "{found:?}");
        let types = ("types.rs", "pub struct Entry(crate::node::Node);");
        let found = cycles(&crate_of(&[LIB, types, node, disk]).expect("a crate"));
        assert_eq!(found, [["a/src/disk.rs", "a/src/node.rs", "a/src/types.rs"]]);
        let unused = crate_of(&[LIB, TYPES, node, disk, ("old.rs", "")]).expect_err("`old.rs` is unused");
        assert!(unused.contains("a/src/old.rs"), "{unused}");
    }

    #[test]
    fn finds_imports_of_higher_layers() {
        let (node, disk) = (("node/mod.rs", "use crate::Log;"), ("disk/mod.rs", "pub struct Log;"));
        let violations = |types: (&str, &str), layers: &[&[&str]]| {
            layer_violations("a/src", layers, &crate_of(&[LIB, types, node, disk]).expect("a crate"))
        };
        assert_eq!(violations(TYPES, &[&["node"], &["disk"]]), Vec::<String>::new());
        assert_eq!(violations(TYPES, &[&["disk"], &["node"]]), ["a/src/node/mod.rs must not import a/src/disk/mod.rs"]);
        assert_eq!(violations(TYPES, &[&["node"], &["disk/mod"]]), ["a/src/disk/mod.rs is in no layer"]);
        let upward = ("types.rs", "use crate::Log;");
        assert_eq!(violations(upward, &[&["node", "disk"]]), ["a/src/types.rs must not import a/src/disk/mod.rs"]);
    }
}
