//! `cargo xtask docs`: builds the documentation site from docs/ with mdBook.

use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::setup::{MDBOOK, MDBOOK_MERMAID};
use crate::workspace::Workspace;
use crate::{lint, progress};

/// Checks the links, builds the site into target/book and prints the path of its start page.
///
/// # Errors
/// Fails if a link is broken, or if mdBook cannot be installed or reports an error.
pub(crate) fn build(workspace: &Workspace) -> Result<()> {
    lint::links::check(workspace)?;
    let search_path = env::var_os("PATH").unwrap_or_default();
    let search_path =
        env::join_paths([workspace.tools().join("bin")].into_iter().chain(env::split_paths(&search_path)))?;
    let command = |program: &str| {
        let mut command = Command::new(program);
        command.env("PATH", &search_path).current_dir(workspace.root());
        command
    };
    for (program, tool) in [("mdbook", MDBOOK), ("mdbook-mermaid", MDBOOK_MERMAID)] {
        if command(program).arg("--version").output().is_err() {
            let _lock = workspace.lock()?;
            tool.ensure(workspace)?;
        }
    }
    // mdbook-mermaid writes its scripts next to book.toml and edits that file, so it gets a copy.
    let (config, site) = (workspace.root().join("target/book-config"), workspace.root().join("target/book"));
    fs::create_dir_all(config.join("theme")).with_context(|| format!("cannot create {}", config.display()))?;
    for (from, to) in [("book.toml", "book.toml"), ("site.css", "site.css"), ("images/logo.svg", "theme/favicon.svg")] {
        fs::copy(workspace.root().join("docs").join(from), config.join(to))
            .with_context(|| format!("cannot copy docs/{from}"))?;
    }
    progress::step("installing the diagram scripts", command("mdbook-mermaid").arg("install").arg(&config))?;
    let mut mdbook = command("mdbook");
    mdbook.arg("build").arg(&config).arg("--dest-dir").arg(&site);
    progress::step("building the site", mdbook.env("MDBOOK_BOOK__SRC", workspace.root().join("docs")))?;
    println!("{}", site.join("index.html").display());
    Ok(())
}
