//! The program `inbox`, for people who are on call. `inbox --help` explains how to use it.

fn main() -> std::process::ExitCode {
    inbox_cli::main()
}
