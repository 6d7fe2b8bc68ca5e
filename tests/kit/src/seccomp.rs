//! Filters system calls.
#![allow(unsafe_code)] // The system call that installs a filter has no safe form.

/// Makes one system call of this thread and its children do nothing and return `errno`, where 0 is success.
pub fn skip(number: u32, errno: i32) {
    let step = |code: u32, if_true, if_false, k| libc::sock_filter { code: code as u16, jt: if_true, jf: if_false, k };
    let mut steps = [
        // The number of the call is the first word of what a filter sees.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, number),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned()),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: `program` and its steps live until the call returns; the kernel copies them and changes nothing.
    let refused = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, std::ptr::from_ref(&program)) };
    assert_eq!(refused, 0, "a filter of system calls: {}", std::io::Error::last_os_error());
}
