//! Tests that check rules about the source.
//!
//! The compiler restricts imports between crates, but not between the modules of one. So a test reads the source and checks
//! that modules import in one direction only. Another test checks that only certain files use clocks, tasks and
//! storage engines.
//!
//! Each exception is in a list, with its reason. Do not add exceptions, because the lists should only become
//! shorter.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The modules that each module may import. In addition, each one may import `types` and itself.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("raft", &[]),
    ("proto", &[]),
    ("calendar", &[]),
    ("runtime", &["calendar"]),
    ("config", &["calendar"]),
    ("overview", &[]),
    ("command", &["proto"]),
    ("storage", &["runtime"]),
    ("etcdfile", &["proto", "runtime"]),
    ("mvcc", &["command", "storage", "metrics"]),
    ("lease", &["command", "storage"]),
    ("cluster", &["command", "storage", "raft"]),
    ("auth", &["command", "proto", "storage"]),
    ("watch", &["command", "mvcc", "storage"]),
    (
        "machine",
        // `watch` is only for tests and documentation.
        &[
            "auth", "command", "mvcc", "lease", "cluster", "storage", "raft", "watch", "proto",
            "metrics",
            // `etcdfile` writes backups, and `runtime` has the trait for open files.
            "etcdfile", "runtime",
        ],
    ),
    // `machine` defines the parts of a snapshot, which are plain data.
    ("codec", &["machine", "proto", "raft", "storage"]),
    (
        "directory",
        &["cluster", "codec", "command", "etcdfile", "machine", "raft", "runtime", "storage"],
    ),
    ("metrics", &[]),
    ("net", &["runtime", "metrics"]),
    (
        "transport",
        &["codec", "net", "proto", "raft", "runtime", "config", "machine", "storage", "metrics"],
    ),
    (
        "server",
        &[
            "auth",
            "machine",
            "watch",
            "raft",
            "transport",
            "runtime",
            "storage",
            "command",
            "cluster",
            "lease",
            "mvcc",
            "metrics",
            "codec",
            "directory",
            "calendar",
        ],
    ),
    (
        "api",
        // `net` has the names from a client's certificate.
        &[
            "auth",
            "net",
            "server",
            "proto",
            "command",
            "cluster",
            "config",
            "watch",
            "lease",
            "machine",
            "runtime",
            "transport",
            "mvcc",
            "metrics",
            "codec",
        ],
    ),
    (
        "http",
        &[
            "net", "server", "api", "command", "raft", "proto", "cluster", "metrics", "runtime",
            "mvcc", "overview", // `config` hides the secrets in a command line.
            "config",
        ],
    ),
    ("client", &["net", "proto", "runtime"]),
    // `config` has Go's literals, durations and quoting, and the version.
    ("cli", &["config"]),
    ("archive", &[]),
    // `archive restore` makes data directories, and shares that code with `utl`.
    (
        "ctl",
        &[
            "archive",
            "command",
            "directory",
            "etcdfile",
            "machine",
            "storage",
            "cli",
            "client",
            "net",
            "overview",
            "proto",
            "runtime",
            "config",
        ],
    ),
    ("gateway", &["cli", "client", "net", "runtime"]),
    // `ctl` prints results. `machine` creates the first state of a member, because a restored member must have the same
    // state as a new one.
    (
        "utl",
        &[
            "ctl",
            "command",
            "config",
            "directory",
            "etcdfile",
            "machine",
            "mvcc",
            "runtime",
            "storage",
        ],
    ),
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

/// Returns every file below `src/`. Its name is the path below the folder of its crate, as in `raft/node.rs`.
pub(crate) fn files() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = Vec::new();
    sources(&root, &mut paths);
    let text = |path: PathBuf| {
        let name = path.strip_prefix(&root).expect("it is below").display().to_string();
        // Each crate has its own `lib.rs`.
        let inner = ["core/", "tools/"].iter().find_map(|crate_| name.strip_prefix(crate_));
        let name = inner.filter(|inner| *inner != "lib.rs").map_or(name.clone(), str::to_owned);
        (name, std::fs::read_to_string(&path).expect("readable"))
    };
    paths.into_iter().map(text).collect()
}

/// Tells whether a line is an attribute that compiles the next item only for tests.
fn is_for_tests(line: &str) -> bool {
    let line = line.trim();
    line == "#[cfg(test)]" || line.starts_with("#[cfg(all(test,")
}

/// Returns the files without those that are compiled only for tests. Their parent module declares them under
/// `#[cfg(test)]`.
pub(crate) fn production_files() -> Vec<(String, String)> {
    let mut files = files();
    let mut tests = Vec::new();
    for (name, text) in &files {
        let directory = match name.trim_end_matches(".rs") {
            "lib" | "core/lib" | "tools/lib" => String::new(),
            module => format!("{}/", module.trim_end_matches("/mod")),
        };
        let lines: Vec<&str> = text.lines().collect();
        for (at, _) in lines.iter().enumerate().filter(|(_, line)| is_for_tests(line)) {
            // The file of a module can have another name, as in `#[path = "other.rs"]`.
            let path = lines[at + 1].trim().strip_prefix("#[path = \"");
            if let Some(path) = path.and_then(|path| path.strip_suffix(".rs\"]")) {
                let beside = name.rfind('/').map_or("", |end| &name[..=end]);
                tests.push(format!("{beside}{path}"));
            } else if let Some((_, module)) = lines[at + 1].split_once("mod ") {
                tests.extend(module.strip_suffix(';').map(|module| format!("{directory}{module}")));
            }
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
            // The item ends at the first line that has the same indentation and ends with a brace or a semicolon.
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
    assert!(names.iter().any(|name| name == "watch/hub.rs"));
    assert!(!names.iter().any(|name| name == "watch/model.rs" || name == "tidy.rs"));
    assert!(!names.iter().any(|name| name.starts_with("mvcc/tests/")));
}

#[test]
fn imports_point_one_way() {
    let rules: BTreeMap<&str, &[&str]> = MAY_IMPORT.iter().copied().collect();
    let mut sins = Vec::new();
    for (name, text) in production_files() {
        let module = name.split('/').next().unwrap_or_default().trim_end_matches(".rs");
        let Some(allowed) = rules.get(module) else { continue };
        for (number, line) in code(&text) {
            for part in line.split("crate::").skip(1) {
                let other: String =
                    part.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
                let known = rules.contains_key(other.as_str());
                if known
                    && other != module
                    && other != "types"
                    && !allowed.contains(&other.as_str())
                {
                    sins.push(format!("{name}:{number}: {module} imports {other}"));
                }
            }
        }
    }
    assert!(sins.is_empty(), "imports against the order:\n{}", sins.join("\n"));
}

#[test]
fn engines_and_clocks_stay_in_their_files() {
    let rules: &[(&str, &[&str])] = &[
        ("heed::", &["storage/"]),
        // hyper's timer uses the instants of the standard library, so `glue.rs` has to create one.
        ("Instant::now(", &["runtime/", "net/glue.rs"]),
        ("SystemTime::now(", &["runtime/", "bin/"]),
        ("thread_rng(", &[]),
        ("tokio::spawn(", &["runtime/"]),
        ("tokio::time::", &["runtime/"]),
        ("thread::spawn(", &["runtime/"]),
        ("cfg(madsim", &[]),
        ("todo!(", &[]),
        ("unimplemented!(", &[]),
    ];
    let mut sins = Vec::new();
    for (name, text) in production_files() {
        for (number, line) in code(&text) {
            for (word, homes) in rules {
                if line.contains(word) && !homes.iter().any(|home| name.starts_with(home)) {
                    sins.push(format!("{name}:{number}: {word}"));
                }
            }
        }
    }
    assert!(sins.is_empty(), "out of place:\n{}", sins.join("\n"));
}

#[test]
fn every_select_is_biased_and_every_file_says_what_it_is() {
    let mut sins = Vec::new();
    for (name, text) in files() {
        if !text.starts_with("//!") && name != "lib.rs" {
            sins.push(format!("{name}: no module text"));
        }
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let opens = line.contains("select! {") && !line.trim_start().starts_with("//");
            if opens && name != "tidy.rs" {
                let next = lines.get(number + 1).map_or("", |next| next.trim());
                if next != "biased;" {
                    sins.push(format!("{name}:{}: select! without biased;", number + 1));
                }
            }
        }
    }
    assert!(sins.is_empty(), "untidy:\n{}", sins.join("\n"));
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
