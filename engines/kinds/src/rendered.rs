//! The response of vLLM's `/render` paths.

use prefixd_fingerprint::{MAX_MEDIA, Media, can_hash};
use prefixd_net::bounded_json::{FirstElements, SmallMap};
use serde::Deserialize;

/// Maximum number of media types.
const MAX_MODALITIES: usize = 8;

/// Lists by modality. The element beyond the limit shows that a list is too long.
type ByModality<T> = SmallMap<FirstElements<T, { MAX_MEDIA + 1 }>, MAX_MODALITIES>;

/// One sequence.
#[derive(Deserialize)]
pub struct Rendered {
    token_ids: Vec<u32>,
    features: Option<Features>,
}

/// Identifiers and placeholders of images.
#[derive(Deserialize)]
struct Features {
    mm_hashes: ByModality<String>,
    mm_placeholders: ByModality<Placeholder>,
}

#[derive(Deserialize)]
struct Placeholder {
    offset: usize,
    length: usize,
}

impl Rendered {
    /// Returns the token ids and the media; `None` if there are no ids, or the media exceed a limit.
    pub fn into_parts(self) -> Option<(Vec<u32>, Vec<Media>)> {
        let mut media = Vec::new();
        if let Some(Features { mm_hashes, mm_placeholders }) = self.features {
            for (modality, ids) in mm_hashes.0 {
                let Some(placeholders) = mm_placeholders.0.get(&modality) else { continue };
                let placed = ids.0.into_iter().zip(&placeholders.0);
                media.extend(placed.map(|(id, &Placeholder { offset, length })| Media { id, offset, length }));
            }
        }
        media.sort_by_key(|media| media.offset);
        if self.token_ids.is_empty() || !can_hash(&media) {
            return None;
        }
        Some((self.token_ids, media))
    }
}
