//! The procedural macro of `pontoon-test`.

use proc_macro::TokenStream;
use quote::quote;
use syn::{Ident, ItemFn, parse_macro_input};

/// Declares a test with a time limit. For an async test, the argument names a function in
/// `pontoon_test::runtime`.
#[proc_macro_attribute]
pub fn test(argument: TokenStream, item: TokenStream) -> TokenStream {
    let runtime = parse_macro_input!(argument as Option<Ident>);
    let ItemFn {
        attrs, sig, block, ..
    } = parse_macro_input!(item);
    let name = &sig.ident;
    let call = match (sig.asyncness, runtime) {
        (Some(_), runtime) => {
            let runtime = runtime.map_or(quote!(current_thread), |runtime| quote!(#runtime));
            quote!(::pontoon_test::run_async(::pontoon_test::runtime::#runtime, || Box::pin(#name())))
        }
        (None, None) => quote!(::pontoon_test::run(#name)),
        (None, Some(runtime)) => {
            syn::Error::new(runtime.span(), "only an async test has a runtime").into_compile_error()
        }
    };
    let test = quote! {
        #[::core::prelude::v1::test]
        #(#attrs)*
        fn #name() {
            #sig #block
            #call
        }
    };
    test.into()
}
