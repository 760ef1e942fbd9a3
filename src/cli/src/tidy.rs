//! Tests that check the rules about the source that neither cargo nor clippy can enforce (see
//! `src/clippy.toml`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The layers within a crate. A module may import only from those after it. Cargo enforces the
/// layers between crates.
const LAYERS: &[(&str, &str)] = &[
    ("api", "http grpc"),
    ("cli", "manuals ctl"),
    ("deploy", "reconcile setup"),
    ("doctor", "doctor top consistency probe supervisor"),
    (
        "member",
        "maintenance frontend driver outbox status agreement apply_metrics authentication \
         disk_space request_ids worker_pool fair_queue",
    ),
    ("net", "listener grpc channel silence http1_client options caller connections http2 pages"),
    (
        "peer",
        "routes pages service forward identity rejoin receive_snapshot state_copy inbox transport \
         speaker queue protocol",
    ),
    ("repair", "boot recovery finish identity triggers old_files remedy addresses error"),
    ("store", "codec machine auth cluster lease mvcc"),
];

/// The modules of a crate that import each other. Each other crate has no circle, and none may be
/// added or grow.
const CIRCLES: &[&str] = &[
    "config: environment flags legacy",
    "datadir: creation exchange format identity layout lost_revocations",
    "datadir: force_new_cluster replay report",
    "datadir: import live_etcd",
    "history: backups source state undo",
    "kubernetes: edit restore volumes",
    "raft: input message ready",
    "runtime: process tokio",
    "storage: lmdb neighbours overlay spilled",
    "switch: board orders",
    "switch: pending trial",
    "watch: awaited catch_up hub publish",
    "watch: bulk spec",
];

fn sources(dir: &Path, into: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = std::fs::read_dir(dir)
        .expect("the source is there")
        .map(|e| e.expect("readable").path())
        .collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|e| e == "rs") {
            into.push(path);
        }
    }
}

/// Returns every file below `src/`. Its name is its crate and its path in that crate, as in
/// `store/mvcc/read.rs`.
fn files() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = Vec::new();
    sources(&root, &mut paths);
    let read = |path: PathBuf| {
        let name = path.strip_prefix(&root).expect("it is below").display().to_string();
        (name.replacen("/src/", "/", 1), std::fs::read_to_string(&path).expect("readable"))
    };
    paths.into_iter().map(read).collect()
}

/// Returns the path of the module in a file, as in `store/mvcc`.
fn module_of(file: &str) -> &str {
    file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib")
}

/// Tells whether a line is an attribute that compiles the next item only for tests.
fn is_for_tests(line: &str) -> bool {
    let line = line.trim();
    line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,")
}

/// Returns the files without those that are compiled only for tests. Their parent module declares
/// them under `#[cfg(test)]`.
fn production_files() -> Vec<(String, String)> {
    let mut files = files();
    let mut tests = Vec::new();
    for (name, text) in &files {
        let lines: Vec<&str> = text.lines().collect();
        for pair in lines.windows(2).filter(|pair| is_for_tests(pair[0])) {
            let module = pair[1].split_once("mod ").and_then(|(_, it)| it.strip_suffix(';'));
            tests.extend(module.map(|module| format!("{}/{module}", module_of(name))));
        }
    }
    let is_test = |name: &str| {
        let below = |test: &String| name.strip_prefix(test.as_str());
        tests.iter().filter_map(below).any(|rest| rest == ".rs" || rest.starts_with('/'))
    };
    files.retain(|(name, _)| !is_test(name));
    files
}

/// Returns the lines of a file with their numbers, without comments and without items for tests.
fn code(text: &str) -> Vec<(usize, &str)> {
    let mut lines = (1..).zip(text.lines());
    let mut code = Vec::new();
    while let Some((number, line)) = lines.next() {
        if is_for_tests(line) {
            let indent = line.len() - line.trim_start().len();
            // The item ends at the first line that has the same indentation and ends with a brace
            // or a semicolon.
            lines.by_ref().find(|(_, line)| {
                let depth = line.len() - line.trim_start().len();
                depth == indent && (line.ends_with('}') || line.ends_with(';'))
            });
        } else if !line.trim_start().starts_with("//") {
            code.push((number, line));
        }
    }
    code
}

#[test]
fn test_code_is_known_by_its_attribute() {
    let text =
        "use a;\n#[cfg(test)]\nmod tests {\n    fn f() {\n    }\n}\n// Comment.\nfn g() {}\n";
    assert_eq!(code(text), [(1, "use a;"), (8, "fn g() {}")]);
    let names: Vec<String> = production_files().into_iter().map(|(name, _)| name).collect();
    assert!(names.iter().any(|name| name == "watch/hub/mod.rs"));
    assert!(!names.iter().any(|name| name == "watch/model.rs" || name == "cli/tidy.rs"));
    assert!(!names.iter().any(|name| name.starts_with("store/mvcc/tests/")));
}

/// Returns the first name of each path that begins with `root`, also within braces.
fn imports<'t>(code: &'t str, root: &str) -> Vec<&'t str> {
    let name = |path: &'t str| {
        let path = path.trim_start();
        &path[..path.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(path.len())]
    };
    let mut names = Vec::new();
    for rest in code.split(root).skip(1) {
        names.push(name(rest));
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => names.push(name(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

#[test]
fn imports_are_found_within_braces() {
    let code = "use crate::a::B;\nuse crate::{\n    c::{d, e},\n    f,\n};";
    assert_eq!(imports(code, "crate::"), ["a", "c", "f"]);
}

#[test]
fn lmdb_does_not_know_the_packed_format() {
    let files = production_files();
    for (name, text) in files.iter().filter(|it| it.0.starts_with("storage/lmdb")) {
        assert!(!text.contains("packed::") && !text.contains("view::"), "{name}");
    }
}

/// For each top-level module of a crate, the others that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn imports_by_crate() -> BTreeMap<String, Imports> {
    let mut crates = BTreeMap::<String, Imports>::new();
    for (name, text) in production_files() {
        let path: Vec<&str> = module_of(&name).split('/').collect();
        let Some(module) = path.get(1).filter(|it| !["bin", "main", "tests"].contains(*it)) else {
            continue;
        };
        let code: String = code(&text).into_iter().map(|(_, line)| line).collect();
        let roots = ["crate::".to_owned(), "super::".repeat(path.len() - 1)];
        let imported = roots.iter().flat_map(|root| imports(&code, root));
        let modules = crates.entry(path[0].to_owned()).or_default();
        let others = imported.filter(|it| it != module).map(str::to_owned);
        modules.entry((*module).to_owned()).or_default().extend(others);
    }
    crates
}

#[test]
fn imports_point_one_way() {
    let crates = imports_by_crate();
    let mut violations = Vec::new();
    for (name, layers) in LAYERS {
        for (module, imported) in &crates[*name] {
            assert!(layers.split(' ').any(|it| it == module), "{name}/{module} is in no layer");
            let above = layers.split(' ').take_while(|layer| layer != module);
            for layer in above.filter(|layer| imported.contains(*layer)) {
                violations.push(format!("{name}/{module} imports {layer}"));
            }
        }
    }
    assert!(violations.is_empty(), "imports against the order:\n{}", violations.join("\n"));
}

/// Returns the modules that `start` imports, directly or through others.
fn reached_from<'i>(modules: &'i Imports, start: &str) -> BTreeSet<&'i str> {
    let mut reached = BTreeSet::new();
    let mut waiting = Vec::from_iter(&modules[start]);
    while let Some(name) = waiting.pop() {
        let Some(imported) = modules.get(name) else { continue };
        let is_new = reached.insert(name.as_str());
        if is_new {
            waiting.extend(imported);
        }
    }
    reached
}

#[test]
fn no_crate_has_a_new_circle_of_imports() {
    let mut circles = BTreeSet::new();
    for (name, modules) in imports_by_crate() {
        for module in modules.keys() {
            let mut circle = reached_from(&modules, module);
            circle.retain(|other| reached_from(&modules, other).contains(module.as_str()));
            if !circle.is_empty() {
                circles.insert(format!("{name}: {}", Vec::from_iter(circle).join(" ")));
            }
        }
    }
    assert_eq!(Vec::from_iter(circles), CIRCLES);
}

#[test]
fn every_select_is_biased_and_every_file_says_what_it_is() {
    let mut violations = Vec::new();
    for (name, text) in files() {
        if !text.starts_with("//!") {
            violations.push(format!("{name}: no module docs"));
        }
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let opens = line.contains("select! {") && !line.trim_start().starts_with("//");
            if opens && name != "cli/tidy.rs" {
                let next = lines.get(number + 1).map_or("", |next| next.trim());
                if next != "biased;" {
                    violations.push(format!("{name}:{}: select! without biased;", number + 1));
                }
            }
        }
    }
    assert!(violations.is_empty(), "untidy:\n{}", violations.join("\n"));
}

/// Without a valid seed, proptest draws one that nobody can repeat.
#[test]
fn property_tests_have_a_seed() {
    use std::io::Write;

    let seed = std::env::var("PROPTEST_RNG_SEED").expect(".cargo/config.toml sets the seed");
    let seed: u64 = seed.parse().expect("PROPTEST_RNG_SEED is a number");
    // The test runner would hide the output of `println!`.
    writeln!(
        std::io::stdout(),
        "replay the property tests with: PROPTEST_RNG_SEED={seed} cargo test --lib"
    )
    .unwrap();
}
