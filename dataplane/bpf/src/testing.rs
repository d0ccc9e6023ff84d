//! Tells a test whether this machine has the BPF features that it needs.
//!
//! The probes never load our own object, so a fault in it cannot pass for a missing feature. A test
//! that gets `false` must unwrap every load and every attachment. In CI, `.ci/run-tests` fails a
//! run in which a test has reported a lack.

use std::io::{self, Write as _};

use aya::programs::{ProgramError, ProgramType};
use aya::sys::is_program_supported;
use rustix::io::Errno;

use crate::is_linux_before;

/// Returns true, and reports the test as skipped, if this thread cannot load any tc program, or if
/// the kernel is too old for the gate and the fence.
///
/// # Panics
/// If the probe fails for another reason, such as a lack of memory.
pub fn lacks_bpf() -> bool {
    lacks_bpf_of_linux(5, 10)
}

/// Like [`lacks_bpf`], for a test that needs the fast path.
pub fn lacks_fast_path() -> bool {
    lacks_bpf_of_linux(6, 1)
}

fn lacks_bpf_of_linux(major: u8, minor: u8) -> bool {
    let lack = if is_linux_before(major, minor) {
        Some(format!("the test needs Linux {major}.{minor}"))
    } else {
        let probe = is_program_supported(ProgramType::SchedClassifier);
        let lack = find_lack(probe).expect("a probe succeeds, or finds a lack");
        lack.map(str::to_owned)
    };
    if let Some(lack) = &lack {
        // The test harness does not capture this, so a passing test shows it too.
        let _ = writeln!(io::stderr(), "skipped: no BPF: {lack}");
    }
    lack.is_some()
}

/// Names the feature whose lack explains the result of loading an empty program.
fn find_lack(probe: Result<bool, ProgramError>) -> Result<Option<&'static str>, ProgramError> {
    if let Err(ProgramError::SyscallError(error)) = &probe {
        match Errno::from_io_error(&error.io_error) {
            Some(Errno::NOSYS) => return Ok(Some("this kernel has no bpf(2)")),
            Some(Errno::PERM) => return Ok(Some("the test needs CAP_BPF and CAP_NET_ADMIN")),
            _ => {}
        }
    }
    Ok((!probe?).then_some("this kernel has no tc programs"))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use aya::sys::SyscallError;
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn only_a_missing_feature_is_a_lack() {
        let failed = |errno: Errno| {
            find_lack(Err(ProgramError::SyscallError(SyscallError {
                call: "bpf_prog_load",
                io_error: errno.into(),
            })))
        };
        assert_eq!(find_lack(Ok(true)).unwrap(), None);
        assert!(find_lack(Ok(false)).unwrap().is_some());
        assert!(failed(Errno::NOSYS).unwrap().is_some());
        // The verifier rejects a program with EACCES.
        for errno in [Errno::ACCESS, Errno::NOMEM, Errno::MFILE] {
            assert!(failed(errno).is_err(), "{errno}");
        }
    }

    #[test]
    fn a_thread_without_capabilities_lacks_bpf() {
        let probe = thread::spawn(|| {
            let mut held = capabilities(None).unwrap();
            held.effective = CapabilitySet::empty();
            set_capabilities(None, held).unwrap();
            is_program_supported(ProgramType::SchedClassifier)
        });
        assert!(find_lack(probe.join().unwrap()).unwrap().is_some());
    }
}
