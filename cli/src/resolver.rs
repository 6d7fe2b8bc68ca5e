//! Host name lookups of the static program.
#![allow(unsafe_code)] // The libc crate lacks this function of nss.h.

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const libc::c_char, services: *const libc::c_char) -> libc::c_int;
}

/// A static program would crash in the host's name service modules, so it uses the two that glibc has built in. To be
/// called before the first thread starts.
pub(crate) fn use_builtin() {
    // SAFETY: both strings are static, and no lookup runs yet.
    unsafe {
        // The address of the dynamic linker.
        if libc::getauxval(libc::AT_BASE) == 0 {
            __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr());
        }
    }
}
