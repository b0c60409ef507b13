# Equivalent to containerd's default AppArmor profile (contrib/apparmor/template.go).
profile container flags=(attach_disconnected, mediate_deleted) {
    capability,
    file,
    network,
    umount,
    ptrace peer=container,
    signal peer=container,
    signal (receive) peer=unconfined,

    deny mount,

    # In /proc, only per-process files and shared memory limits are writable.
    deny /proc/* w,
    deny /proc/{[^1-9s],s[^y]}** w,
    deny /proc/sys/{[^k],kernel/[^s]}** w,
    deny /proc/{kcore,sysrq-trigger} rwklx,

    # In /sys, only cgroups are writable.
    deny /sys/{[^f],f[^s],fs/[^c],fs/c[^g]}** wklx,
    deny /sys/{devices/virtual/powercap,firmware,kernel/security}/** rwklx,
}
