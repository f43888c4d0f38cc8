//! The program that `bench/count` runs under Callgrind.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    pontoon::internals::count()
}
