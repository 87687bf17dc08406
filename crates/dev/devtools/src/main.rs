//! The `quorate-dev` binary, which `quorate` runs for `demo`, `bench` and `network dev`.

// Some benchmarks run a notary or a node in this program, so it needs the server's allocator.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    quorate_devtools::run(std::env::args_os().collect())
}
