//! Gives the program its version and commit.

fn main() {
    build_version::emit();
}
