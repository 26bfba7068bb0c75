//! The three functions that the binary's dependencies need from the C math library. With these defined, the
//! linker omits that library, which would add 0.9 MB to the container image.

#![expect(
    unsafe_code,
    reason = "each symbol has the signature and the meaning of the C function that it replaces"
)]

#[unsafe(no_mangle)]
extern "C" fn exp(x: f64) -> f64 {
    libm::exp(x)
}

#[unsafe(no_mangle)]
extern "C" fn log(x: f64) -> f64 {
    libm::log(x)
}

#[unsafe(no_mangle)]
extern "C" fn pow(base: f64, exponent: f64) -> f64 {
    libm::pow(base, exponent)
}
