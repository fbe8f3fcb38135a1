//! The level: the minor release of Kubernetes that Corten implements.
//! `docs/development/kubernetes-versions.md` has the steps for moving to the next one.

/// Expands to the level as a literal such as `"1.37"`, for `concat!`.
#[macro_export]
macro_rules! level {
    () => {
        "1.37"
    };
}

/// Major and minor number, such as `1.37`.
pub const RELEASE: &str = level!();
/// The version that components report, such as `v1.37.0`.
pub const VERSION: &str = concat!("v", level!(), ".0");
/// The minor number, such as 37.
pub const MINOR: u32 = match u32::from_str_radix(RELEASE.split_at("1.".len()).1, 10) {
    Ok(minor) => minor,
    Err(_) => panic!("the level has the form 1.MINOR"),
};
