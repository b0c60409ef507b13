//! `cargo xtask test unit`: runs the unit tests, and builds only one package if that is enough for `--filter`.

use anyhow::Result;

use crate::tally::Tally;
use crate::workspace::Workspace;
use crate::{build, lint};

/// The directories and names of the packages that are tested alone. Cargo compiles the dependencies of a single package
/// again, with fewer features, so this saves time only for packages that have few dependencies.
const SMALL_PACKAGES: [(&str, &str); 2] =
    [("announcer/core/", "announcer-core"), ("announcer/node/", "announcer-node")];

/// Runs all unit tests, or those whose name contains `filter`. A test's name includes its module path.
///
/// The slow tests are marked `#[ignore]`. Like the long cases of other suites, they run only if `is_long` is set, and
/// are otherwise not counted.
///
/// # Errors
/// Fails if the checkout cannot be read, or cargo cannot be started.
pub(crate) fn run(workspace: &Workspace, filter: Option<&str>, is_long: bool) -> Result<Tally> {
    let package = match filter {
        Some(filter) => only_package(&lint::text_files(workspace.root())?, filter),
        None => None,
    };
    let mut command = workspace.cargo();
    command.args(["test", "--locked", "--no-fail-fast"]);
    match package {
        Some(package) => command.args(["--package", package]),
        None => command.arg("--workspace"),
    };
    // `--tests` omits the doctests, for which cargo would compile each library a second time.
    command.args(filter.map(|_| "--tests")).arg("--").args(filter).args(is_long.then_some("--include-ignored"));
    Ok(Tally { skipped: 0, ..build::unit(&mut command)? })
}

/// Returns the one of [`SMALL_PACKAGES`] that has all the tests which `filter` can match, if there is one.
///
/// A package can have such a test only if its sources contain the last segment of `filter`. `files` holds the path and
/// the contents of each file.
fn only_package(files: &[(String, String)], filter: &str) -> Option<&'static str> {
    let segment = filter.rsplit(':').find(|segment| !segment.is_empty())?;
    let mut packages = files
        .iter()
        .filter(|(path, text)| path.ends_with(".rs") && text.contains(segment))
        .map(|(path, _)| SMALL_PACKAGES.into_iter().find(|(directory, _)| path.starts_with(directory)));
    let first = packages.next()??;
    packages.all(|other| other == Some(first)).then_some(first.1)
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::one_package("alpha", Some("announcer-core"))]
    #[case::module_path("tests::alpha", Some("announcer-core"))]
    #[case::two_small_packages("beta", None)]
    #[case::small_and_large_package("gamma", None)]
    #[case::generated_name("case_1", None)]
    fn filter_selects_package_only_if_no_other_can_match(#[case] filter: &str, #[case] expected: Option<&str>) {
        let files = [
            ("CONTRIBUTING.md", "alpha"),
            ("announcer/core/src/lib.rs", "fn alpha() {} fn beta() {} fn gamma() {}"),
            ("announcer/node/src/lib.rs", "fn beta() {}"),
            ("announcer/src/lib.rs", "mod gamma;"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(only_package(&files, filter), expected);
    }
}
