//! A standalone binary that serves as init in the test VMs and as the entry point of test containers.

use std::{env, process::ExitCode, thread};

use announcer_tests::{support::lab::traffic::server, vm::inside};

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).take(2).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        // A pod's container.
        ["serve", port] => match serve(port) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{error:#}");
                ExitCode::FAILURE
            }
        },
        // Holds a pod's namespaces until it is killed.
        ["pause"] => loop {
            thread::park();
        },
        _ => inside::main(),
    }
}

/// Runs the test server, using the pod's hostname as the server's name.
fn serve(port: &str) -> anyhow::Result<()> {
    server::serve(&env::var("HOSTNAME")?, port.parse()?)
}
