//! The `quorate` binary, with only the built-in applications.

// Under load, glibc's allocator costs about 10 % of throughput and uses about 50 % more memory.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    quorate_cli::run(Vec::new())
}
