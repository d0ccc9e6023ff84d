//! `atm-agent`: all checks in one program. `smtpAgent` and the others are links to it.

fn main() -> std::process::ExitCode {
    checks::command_line::run(std::env::args_os().collect())
}
