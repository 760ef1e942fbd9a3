//! Prints the writes of a cluster, for scripts. Each line has a key, a space, and the value in
//! hexadecimal, which is empty for a deletion.
//! Use: `cargo run -p kubernetes-objects --example dump -- NODES WRITES`. The
//! objects are created first, and `WRITES` more writes follow.

use std::io::{self, BufWriter, Write as _};

use kubernetes_objects::Cluster;

fn main() -> io::Result<()> {
    let numbers: Result<Vec<usize>, _> = std::env::args().skip(1).map(|it| it.parse()).collect();
    let Ok(&[nodes @ (1..), writes]) = numbers.as_deref() else {
        return Err(io::Error::other("give two numbers: the nodes (at least one) and the writes"));
    };
    let mut cluster = Cluster::new(1);
    let mut output = BufWriter::new(io::stdout().lock());
    let mut print = |write: kubernetes_objects::Write| {
        let mut line = write.key.into_bytes();
        line.push(b' ');
        for byte in write.value.unwrap_or_default() {
            line.extend(
                [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]),
            );
        }
        line.push(b'\n');
        output.write_all(&line)
    };
    std::iter::from_fn(|| cluster.grow(nodes, nodes)).try_for_each(&mut print)?;
    (0..writes).try_for_each(|_| print(cluster.write()))?;
    output.flush()
}
