//! Invariant: in a lasting partition at least one node survives, and the survivors reach each other in both directions.

/// `serving` lists the machines with an open lease gate. `links[a][b]` says whether datagrams from `a` reach `b`.
pub fn check(serving: &[usize], links: &[Vec<bool>]) -> Result<(), String> {
    if serving.is_empty() {
        return Err("a split, and nobody goes on".to_owned());
    }
    for a in serving {
        for b in serving {
            if a != b && !links[*a][*b] {
                return Err(format!("m{a} and m{b} both go on, and m{b} does not hear m{a}"));
            }
        }
    }
    Ok(())
}
