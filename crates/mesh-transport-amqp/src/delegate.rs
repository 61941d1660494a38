//! Implements the ports' asynchronous methods without `#[async_trait]`, which would triple this
//! crate's compile time.
//!
//! `#[async_trait]` gives each method lifetime bounds. Under such bounds, rustc (measured with 1.95)
//! does not cache the proof that a type is `Send`, and repeats it for each of lapin's nested types.

/// Implements each listed method of an `#[async_trait]` trait by calling the inherent `async fn` of
/// the same name. Each reference in a signature needs a lifetime of its own.
macro_rules! delegate {
    ($(
        fn $name:ident $(<$($life:lifetime),+>)? (self: $this:ty $(, $argument:ident: $type:ty)*)
            -> $output:ty;
    )+) => {$(
        fn $name<$($($life: 'future,)+)? 'future>(self: $this $(, $argument: $type)*)
            -> futures_util::future::BoxFuture<'future, $output>
        {
            // `Send` is proved here. The last parameter implies the bounds without stating them.
            fn boxed<$($($life,)+)? 'future>(
                this: $this,
                $($argument: $type,)*
                _: Option<&'future ($this, $($type,)*)>,
            ) -> futures_util::future::BoxFuture<'future, $output> {
                Box::pin(this.$name($($argument),*))
            }
            boxed(self, $($argument,)* None)
        }
    )+};
}

pub(crate) use delegate;
