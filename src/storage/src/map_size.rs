//! How much address space a store reserves.
//!
//! LMDB maps its file into memory, and the file cannot grow beyond the map. The reserved addresses
//! cost no memory. But a process does not always have many of them: some kernels for ARM give it
//! 512 GiB, and an operator may set a limit (`ulimit -v`, `LimitAS=`).
//!
//! LMDB could make the map larger only while no thread reads, and a slow reader would then stop all
//! writes. So a store gets its map once, when it is opened. It is large enough for these reasons:
//! - A store gets a quarter of all addresses, up to
//!   [`StorageOptions::map_bytes`](super::StorageOptions). A member has up to three stores at the
//!   same time: the current one, one that is being filled, and an old one that somebody still
//!   reads. The last quarter is for everything else.
//! - All stores get the same size, so the copy of a store has the same space.
//! - A store whose data needs more than that gets the size of its data and a quarter more.
//! - A member treats the end of the map like a quota
//!   ([`Storage::bytes_max`](super::Storage::bytes_max)), so it rejects writes before a commit
//!   fails. After a restart or a defragmentation, the store has a new map.

use mainstay_runtime::address_bytes_max;

use super::error::StorageError;

/// A store's map normally takes at most `1 / PARTS` of the address space.
const PARTS: usize = 4;

/// The smallest useful map. A batch may take several megabytes while the pages that it replaces are
/// still in use.
const MAP_BYTES_MIN: usize = 64 << 20;

/// The map's size is rounded down to a multiple of this, which suits every page size.
const UNIT: usize = 64 << 10;

/// Returns the size of the memory map for a store with `data_bytes` of data, capped at `most`.
///
/// # Errors
/// If this process has too little address space for any store.
pub(super) fn map_bytes(most: usize, data_bytes: u64) -> Result<usize, StorageError> {
    let addresses = kernel_address_bytes().min(address_bytes_max());
    choose(most, addresses, usize::try_from(data_bytes).unwrap_or(usize::MAX))
}

/// Returns a quarter of the address space, or 125 % of `data_bytes` if that is more, capped at
/// `most`.
fn choose(most: usize, addresses: usize, data_bytes: usize) -> Result<usize, StorageError> {
    let part = addresses / PARTS;
    if part < MAP_BYTES_MIN {
        return Err(StorageError::AddressSpace { needed: MAP_BYTES_MIN * PARTS });
    }
    let grown = data_bytes.saturating_add(data_bytes / 4);
    Ok(most.min(part.max(grown)) / UNIT * UNIT)
}

/// Returns the size of the address space that the kernel gives to a process. It is a power of two.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn kernel_address_bytes() -> usize {
    // The kernel puts the program's path at the top of the address space, so round its address up.
    // SAFETY: The call gets a number and returns a number.
    let end = usize::try_from(unsafe { libc::getauxval(libc::AT_EXECFN) }).unwrap_or(0);
    end.checked_next_power_of_two().filter(|all| *all > 1).unwrap_or(usize::MAX)
}

#[cfg(not(target_os = "linux"))]
fn kernel_address_bytes() -> usize {
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: usize = 1 << 30;

    fn chosen(addresses: usize, data_bytes: usize) -> usize {
        choose(1 << 40, addresses, data_bytes).expect("enough addresses")
    }

    #[test]
    fn three_stores_fit_into_every_address_space() {
        assert_eq!(chosen(1 << 47, 0), 1 << 40);
        for addresses in [512 * GIB, 64 * GIB, 10 * GIB, GIB, GIB / 4] {
            assert_eq!(chosen(addresses, 0), addresses / 4);
            assert_eq!(chosen(addresses, addresses / 5), addresses / 4, "it can still grow");
        }
        assert_eq!(chosen(64 * GIB, 20 * GIB), 25 * GIB, "a large store takes more");
        let error = choose(1 << 40, 100 << 20, 0).expect_err("too few addresses").to_string();
        assert!(error.contains("ulimit -v") && error.contains("268435456"), "{error}");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_gives_more_addresses_than_this_stack_needs() {
        let here = 0_u8;
        let all = kernel_address_bytes();
        assert!(all > (&raw const here).addr() && all.is_power_of_two(), "{all:x}");
    }
}
