//! The `announcer` binary. Its commands are in [`announcer::commands`].

fn main() -> std::process::ExitCode {
    announcer::commands::run()
}
