//! Reduces photos for the grid of pictures, so that a slow link carries a hundredth of their bytes.
//!
//! Only JPEG is reduced. The browser scales the other formats, which are mostly small.

use cellfs_base::listing::{EntryDescription, ListingQuery};
use cellfs_base::tasks;
use cellfs_files::PathContents;
use hyper::{Response, StatusCode};
use jpeg_decoder::{Decoder, PixelFormat};
use jpeg_encoder::{ColorType, Encoder};

use super::archive::copy_content;
use super::preview::PICTURE_BYTES_MAX;
use crate::api::media_type_of;
use crate::http::{ResponseBody, build_response};
use crate::web::address::PageAddress;
use crate::web::decoder::ContentDecoder;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::redirect;
use crate::web::policy::PolicyException;
use crate::web::request::{PageRequest, VolumePlace};

/// A smaller photo is sent as it is.
const REDUCED_BYTES_MIN: u64 = 64 << 10;
/// The decoder needs up to 8 bytes for each pixel, whatever the size of the result.
const PIXELS_MAX: u32 = 52_000_000;
/// The decoder chooses the smallest scale that gives at least so many pixels on one side.
const SIDE_MIN: u16 = 360;
const QUALITY: u8 = 75;
const ORIENTATION_TAG: u16 = 0x0112;

/// Returns the address of a picture for the grid. The tag changes the address with the content.
pub(super) fn address(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    file: &EntryDescription,
) -> PageAddress {
    let is_reduced = media_type_of(&place.path) == "image/jpeg" && file.size >= REDUCED_BYTES_MIN;
    let page = if is_reduced { "thumbnail" } else { "content" };
    place.link(page).at(at).with("tag", &file.etag)
}

pub(crate) async fn send(request: &PageRequest) -> PageResult<Response<ResponseBody>> {
    let place = request.place()?;
    let at = request.fields.text("at");
    let failed =
        |error: &dyn std::fmt::Display| PageError::new(StatusCode::SERVICE_UNAVAILABLE, error);
    let slot = request.gateway.decoder_slots.clone().acquire_owned().await;
    let slot = slot.map_err(|error| failed(&error))?;
    let (description, content) = match place.read(at.as_deref(), ListingQuery::default()).await? {
        PathContents::File {
            description,
            content,
            ..
        } if description.size <= PICTURE_BYTES_MAX => (description, content),
        _ => return Err(PageError::invalid("this is not a picture")),
    };
    let loaded = tasks::spawn_blocking(move || {
        let mut photo = Vec::new();
        copy_content(content, &mut photo).map(|()| (photo, slot))
    });
    let loaded = loaded.await.map_err(|error| failed(&error))?;
    let (photo, _slot) = loaded.map_err(|error| failed(&error))?;
    let reduced = ContentDecoder::Thumbnail.run(photo).await;
    let Some(bytes) = reduced.map_err(|error| failed(&error))? else {
        // The browser may know a variant of the format that the decoder does not.
        return Ok(redirect(place.link("content").at(at.as_deref())));
    };
    let mut response = build_response(StatusCode::OK, "image/jpeg", bytes);
    if request.fields.bytes("tag") == description.etag.as_bytes() {
        response.extensions_mut().insert(PolicyException::Cached);
    }
    Ok(response)
}

/// Returns a small JPEG of a large one. Pure.
pub(in crate::web) fn reduce(photo: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = Decoder::new(photo);
    decoder.read_info().ok()?;
    let info = decoder.info()?;
    let color = match info.pixel_format {
        _ if u32::from(info.width) * u32::from(info.height) > PIXELS_MAX => return None,
        _ if info.coding_process == jpeg_decoder::CodingProcess::Lossless => return None,
        PixelFormat::L8 => ColorType::Luma,
        PixelFormat::RGB24 => ColorType::Rgb,
        PixelFormat::L16 | PixelFormat::CMYK32 => return None,
    };
    let (width, height) = decoder.scale(SIDE_MIN, SIDE_MIN).ok()?;
    let pixels = decoder.decode().ok()?;

    let mut reduced = Vec::new();
    let mut encoder = Encoder::new(&mut reduced, QUALITY);
    if let Some(orientation) = decoder.exif_data().and_then(find_orientation) {
        encoder.add_app_segment(1, exif_with(orientation)).ok()?;
    }
    encoder.encode(&pixels, width, height, color).ok()?;
    Some(reduced)
}

/// Returns how the camera was held, from the first directory of Exif data (TIFF 6.0, section 2).
fn find_orientation(tiff: &[u8]) -> Option<u16> {
    let is_big_endian = tiff.starts_with(b"MM");
    let short = |at: usize| {
        let bytes = *tiff.get(at..)?.first_chunk()?;
        Some(if is_big_endian {
            u16::from_be_bytes(bytes)
        } else {
            u16::from_le_bytes(bytes)
        })
    };
    // A segment is shorter than 64 KiB, so half of the offset's four bytes suffice.
    let directory = usize::from(short(if is_big_endian { 6 } else { 4 })?);
    let mut fields = (0..usize::from(short(directory)?)).map(|index| directory + 2 + 12 * index);
    short(fields.find(|field| short(*field) == Some(ORIENTATION_TAG))? + 8)
}

/// Returns an Exif segment with nothing but the orientation.
fn exif_with(orientation: u16) -> Vec<u8> {
    let header = b"Exif\0\0MM\0\x2a\0\0\0\x08\0\x01";
    let one_short = b"\0\x03\0\0\0\x01";
    [
        &header[..],
        &ORIENTATION_TAG.to_be_bytes(),
        one_short,
        &orientation.to_be_bytes(),
        &[0; 6],
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn photo(exif: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut encoder = Encoder::new(&mut bytes, 90);
        encoder.add_app_segment(1, exif.to_vec()).unwrap();
        encoder
            .encode(&[99; 1600 * 16], 1600, 16, ColorType::Luma)
            .unwrap();
        bytes
    }

    #[test]
    fn a_reduced_photo_keeps_its_orientation() {
        let little_endian =
            b"Exif\0\0II\x2a\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0\x06\0\0\0\0\0\0\0";
        let reduced = reduce(&photo(little_endian)).unwrap();
        let mut decoder = Decoder::new(&reduced[..]);
        decoder.decode().unwrap();
        assert_eq!(decoder.info().unwrap().width, 400);
        assert_eq!(find_orientation(decoder.exif_data().unwrap()), Some(6));
    }

    #[test]
    fn damaged_photos_cause_no_panic() {
        let whole = photo(&exif_with(3));
        for at in 0..whole.len().min(400) {
            assert_eq!(reduce(&whole[..at]), None);
            let mut damaged = whole.clone();
            damaged[at] ^= 0x11;
            reduce(&damaged);
        }
    }
}
