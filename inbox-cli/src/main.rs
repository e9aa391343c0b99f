//! The `inbox` CLI for on-call engineers. See `inbox --help` for usage.

fn main() -> std::process::ExitCode {
    inbox_cli::main()
}
