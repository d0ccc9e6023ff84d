//! The rule for `interfaces` in atmd.toml, which `atmd` reads and the import writes.

use super::bounds::INTERFACES_MAX;

/// Checks the list of an ATM's interfaces.
///
/// # Errors
/// Returns a message that begins with `interfaces`.
pub fn check_interfaces(names: &[String]) -> Result<(), String> {
    if names.len() > INTERFACES_MAX {
        return Err(format!("interfaces: there can be {INTERFACES_MAX} at most"));
    }
    for (at, name) in names.iter().enumerate() {
        // IFNAMSIZ is 16 with the terminating zero (linux/if.h).
        if name.is_empty() || name.len() > 15 {
            return Err(format!(
                "interfaces: the name \"{name}\" must have 1 to 15 characters"
            ));
        }
        if names[..at].contains(name) {
            return Err(format!("interfaces: {name} is named twice"));
        }
    }
    Ok(())
}
