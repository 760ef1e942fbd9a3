//! Runs the unit tests that should kill mutants. The tests do not know about mutants. Each test
//! runs once without a mutant and must pass. Then it runs with the mutant switched on and must
//! fail.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

/// The test programs of this copy of the source, by crate.
pub struct Tests(BTreeMap<String, PathBuf>);

impl Tests {
    /// Builds the test programs in the target folder of this program.
    pub fn build() -> Result<Self, String> {
        let own = std::env::current_exe().map_err(|error| error.to_string())?;
        let folder = own.parent().ok_or("this program is in no folder")?;

        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.args(["test", "--no-run", "--workspace", "--lib"]);
        cargo.args(["--test", "members", "--test", "interleavings", "--test", "simulation"]);

        cargo.args(["--manifest-path", concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml")]);
        cargo.arg("--target-dir").arg(folder.parent().unwrap_or(folder));
        let output = cargo.output().map_err(|error| format!("cargo does not start: {error}"))?;
        let text = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(format!("the tests do not build:\n{text}"));
        }
        Ok(Self(programs(&text)))
    }

    /// Tells whether a test fails because of a mutant. It is an error if the test also fails
    /// without the mutant.
    pub fn see(&self, test: &str, id: &str) -> Result<bool, String> {
        if !self.passes(test, None)? {
            return Err(format!("{test} fails without a mutant"));
        }
        Ok(!self.passes(test, Some(id))?)
    }

    fn passes(&self, test: &str, id: Option<&str>) -> Result<bool, String> {
        let (library, name) =
            test.split_once("::").ok_or_else(|| format!("{test} names no crate"))?;
        let program = self.0.get(library).ok_or_else(|| format!("no tests of {library}"))?;
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        let mut run = Command::new(program);
        run.args(["--exact", name]).current_dir(root).env_remove("MUTANT");
        // A property test may need more cases than usual to kill the mutant. Shrinking or storing a
        // failed case is useless here.
        run.env("PROPTEST_CASES", if id.is_some() { "1000" } else { "10" });
        run.env("PROPTEST_MAX_SHRINK_ITERS", "0").env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
        // Cargo does not start this program, so it does not set the seed either.
        run.env("PROPTEST_RNG_SEED", "1");
        run.envs(id.map(|id| ("MUTANT", id)));
        let output = run.output().map_err(|error| format!("{}: {error}", program.display()))?;
        if String::from_utf8_lossy(&output.stdout).contains("running 0 tests") {
            return Err(format!("there is no test {test}"));
        }
        Ok(output.status.success())
    }
}

/// Finds the test programs in what cargo prints: `Executable unittests src/server/src/lib.rs
/// (target/debug/deps/sim-0a1b)`, or without `unittests` for a program that contains only tests.
fn programs(text: &str) -> BTreeMap<String, PathBuf> {
    let program = |line: &str| {
        let (_, source) = line.split_once("Executable ")?;
        let (_, path) = source.split_once(".rs (")?;
        let path = PathBuf::from(path.trim_end().strip_suffix(')')?);
        let (library, _) = path.file_stem()?.to_str()?.rsplit_once('-')?;
        // Cargo prints relative paths, but the tests run in another folder. So the path is made
        // absolute here.
        Some((library.to_owned(), std::path::absolute(&path).ok()?))
    };
    text.lines().filter_map(program).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_test_programs_are_found_in_what_cargo_prints() {
        let text = "   Compiling sim v0.1.0\n  Executable unittests src/server/src/lib.rs \
                    (/t/debug/deps/sim-0a1b)\n  Executable tests/a/main.rs \
                    (/t/debug/deps/a-2c3d)\n";
        let found = [("a", "/t/debug/deps/a-2c3d"), ("sim", "/t/debug/deps/sim-0a1b")];
        let found = BTreeMap::from(found.map(|(name, path)| (name.into(), path.into())));
        assert_eq!(programs(text), found);
    }
}
