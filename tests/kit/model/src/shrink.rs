//! Shrinks a failing list to a shortest one that still fails.

/// Removes parts of `list` as long as `fails` reports that the rest still fails: halves first, single elements last.
/// Calls `fails` at most `tries_max` times.
pub fn shrink<T: Clone>(list: Vec<T>, tries_max: usize, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let (mut list, mut tries) = (list, 0);
    let mut size = list.len().div_ceil(2);
    while size > 0 {
        let (mut at, mut shorter) = (0, false);
        while at < list.len() {
            if tries == tries_max {
                return list;
            }
            tries += 1;
            let rest: Vec<T> = list.iter().take(at).chain(list.iter().skip(at + size)).cloned().collect();
            if fails(&rest) {
                list = rest;
                shorter = true;
            } else {
                at += size;
            }
        }
        if !shorter || size > 1 {
            size /= 2;
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn irrelevant_elements_are_removed() {
        let list: Vec<u32> = (0..100).collect();
        let mut asked = 0;
        let short = shrink(list, 1000, |rest| {
            asked += 1;
            rest.contains(&17) && rest.contains(&80)
        });
        assert_eq!(short, [17, 80]);
        assert!(asked < 200, "{asked}");
    }

    #[test]
    fn shrinking_stops_at_the_limit_of_tries() {
        assert_eq!(shrink(vec![1, 2, 3, 4], 1, |_| false).len(), 4);
    }
}
