//! Gives each dependency the same features in every development build, so that it is compiled only once.
//!
//! Cargo enables only the features that the selected packages ask for, so `cargo test -p kubelet` would compile many
//! dependencies again. This crate asks for all features that the workspace uses. The technique is cargo-hakari's.
//!
//! Owns nothing but its manifest. Must never be more than a dev-dependency, since releases should not get these
//! features. Start reading at `xtask/src/tidy/features.rs`, which generates and checks the manifest.
