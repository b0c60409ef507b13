//! Entry points and BPF global functions, which take and return only integers and nullable pointers.

use core::{mem::transmute, ptr::NonNull};

use announcer_ebpf::abi::Outcome;
use aya_ebpf::bindings::{__sk_buff, xdp_md};

use super::{
    context::{Skb, Xdp},
    shared::Shared,
};
use crate::results::{Next, Reason, Translation};

/// Compiles a function as a BPF global function. The verifier checks such a function once, instead of on every path
/// that calls it.
///
/// The function's parameters and its result must be [`Argument`]s. If it is generic over its first parameter, a hook,
/// it is compiled for both XDP and tc. The verifier treats each pointer as nullable, so the macro adds that check.
macro_rules! global_function {
    (
        $(#[$attribute:meta])*
        $visibility:vis fn $name:ident<H: $bound:ident>($hook:ident: H $(, $argument:ident: $kind:ty)* $(,)?)
        $(-> $result:ty)? $body:block
    ) => {
        $(#[$attribute])*
        #[inline(always)]
        $visibility fn $name<H: $bound>($hook: H $(, $argument: $kind)*) $(-> $result)? {
            #[inline(always)]
            fn body<H: $bound>($hook: H $(, $argument: $kind)*) $(-> $result)? $body

            match $hook.into_any() {
                $crate::kernel::AnyContext::Xdp($hook) => global_function!(
                    @call "xdp_" $name($hook: $crate::kernel::Xdp $(, $argument: $kind)*) $(-> $result)?
                ),
                $crate::kernel::AnyContext::Skb($hook) => global_function!(
                    @call "tc_" $name($hook: $crate::kernel::Skb $(, $argument: $kind)*) $(-> $result)?
                ),
            }
        }
    };
    (
        $(#[$attribute:meta])*
        $visibility:vis fn $name:ident($($argument:ident: $kind:ty),+ $(,)?) $(-> $result:ty)? $body:block
    ) => {
        $(#[$attribute])*
        #[inline(always)]
        $visibility fn $name($($argument: $kind),+) $(-> $result)? {
            #[inline(always)]
            fn body($($argument: $kind),+) $(-> $result)? $body

            global_function!(@call "" $name($($argument: $kind),+) $(-> $result)?)
        }
    };
    (@call $prefix:literal $name:ident($($argument:ident: $kind:ty),+)) => {
        global_function!(@call $prefix $name($($argument: $kind),+) -> ())
    };
    (@call $prefix:literal $name:ident($($argument:ident: $kind:ty),+) -> $result:ty) => {{
        use $crate::kernel::Argument;

        #[expect(unsafe_code, reason = "belongs to `global_function`")]
        #[unsafe(export_name = concat!("announcer_", $prefix, stringify!($name)))]
        #[inline(never)]
        unsafe extern "C" fn $name($($argument: <$kind as Argument>::Raw),+) -> <$result as Argument>::Raw {
            // Only the verifier takes this branch.
            if $(<$kind as Argument>::is_null($argument))||+ {
                return 0;
            }
            // SAFETY: the only caller is the block below, whose arguments outlive the call.
            unsafe { <$result as Argument>::into_raw(body($(<$kind as Argument>::from_raw($argument)),+)) }
        }

        #[expect(unsafe_code, reason = "belongs to `global_function`")]
        // SAFETY: the arguments come from `into_raw`. None is null, so the result does too.
        let result: $result = unsafe { Argument::from_raw($name($(<$kind as Argument>::into_raw($argument)),+)) };
        result
    }};
}
pub(crate) use global_function;

/// Declares a program, which takes an [`Xdp`] or an [`Skb`]. One attribute must be aya's `xdp` or `classifier`.
///
/// Any code can create one of aya's contexts from a pointer, so the macro hides the function that converts it.
macro_rules! entry_point {
    ($(#[$attribute:meta])* fn $name:ident($context:tt: $kind:ty) -> $result:ty $body:block) => {
        const _: () = {
            $(#[$attribute])*
            fn $name(context: <$kind as $crate::kernel::Context>::Aya) -> $result {
                let raw = aya_ebpf::EbpfContext::as_ptr(&context).cast();
                #[expect(unsafe_code, reason = "belongs to `entry_point`")]
                // SAFETY: only the kernel calls this function, with the program's context. The verifier rejects
                // recursion.
                let $context = unsafe { <$kind as $crate::kernel::Argument>::from_raw(raw) };
                $body
            }
        };
    };
}
pub(crate) use entry_point;

/// A type that can be passed to or from a BPF global function.
pub(crate) trait Argument {
    /// The integer or pointer that appears in the function's BTF.
    type Raw: Copy;

    fn into_raw(self) -> Self::Raw;

    /// # Safety
    /// `raw` must be the result of [`Self::into_raw`] or the program's context, and the result must not outlive the
    /// original value.
    unsafe fn from_raw(raw: Self::Raw) -> Self;

    #[inline(always)]
    fn is_null(_: Self::Raw) -> bool {
        false
    }
}

/// Implements [`Argument`] from a conversion in each direction.
macro_rules! arguments {
    ($(
        impl$(<$param:ident>)? for $kind:ty as $raw:ty {
            $value:pat => $into:expr, $input:pat => $from:expr $(, $is_null:expr)?
        }
    )+) => {$(
        impl$(<$param>)? Argument for $kind {
            type Raw = $raw;

            #[inline(always)]
            fn into_raw(self) -> $raw {
                let $value = self;
                $into
            }

            #[inline(always)]
            unsafe fn from_raw(raw: $raw) -> Self {
                let $input = raw;
                $from
            }

            $(
                #[inline(always)]
                fn is_null(raw: $raw) -> bool {
                    $is_null(raw)
                }
            )?
        }
    )+};
}

arguments! {
    impl for () as u32 { () => 0, _ => () }
    impl for bool as u32 { value => value.into(), raw => raw != 0 }
    impl for u16 as u16 { value => value, raw => raw }
    impl for u32 as u32 { value => value, raw => raw }
    impl for i32 as i32 { value => value, raw => raw }
    impl for u64 as u64 { value => value, raw => raw }
    impl for Xdp as *mut xdp_md { Xdp(raw) => raw, raw => Xdp(raw) }
    impl for Skb as *mut __sk_buff { Skb(raw) => raw, raw => Skb(raw) }
    // SAFETY: the pointer comes from a reference that is still valid.
    impl<T> for &T as *const T { value => value, raw => unsafe { &*raw }, <*const T>::is_null }
    // SAFETY: the pointer comes from a mutable reference that is still valid, and that its owner has given up.
    impl<T> for &mut T as *mut T { value => value, raw => unsafe { &mut *raw }, <*mut T>::is_null }
    impl<T> for Shared<T> as *mut T {
        Shared(value) => value.as_ptr(),
        // SAFETY: the pointer comes from a handle.
        raw => Shared(unsafe { NonNull::new_unchecked(raw) }), <*mut T>::is_null
    }
}

/// Implements [`Argument`] for enums whose every variant fills all bytes of an integer.
macro_rules! enums {
    ($($kind:ty as $raw:ty),+) => {$(
        arguments! {
            impl for $kind as $raw {
                // SAFETY: the value has no uninitialized bytes.
                value => unsafe { transmute::<$kind, $raw>(value) },
                // SAFETY: the integer has the bits of a valid value.
                raw => unsafe { transmute::<$raw, $kind>(raw) }
            }
        }
    )+};
}

enums!(Outcome as u32, Option<Outcome> as u32, Next as u32, Reason as u32, Result<(), Reason> as u32, Translation as u64);
