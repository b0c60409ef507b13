//! The `announcer` binary. Its commands are in [`announcer::cli`].

fn main() -> std::process::ExitCode {
    announcer::cli::run()
}
