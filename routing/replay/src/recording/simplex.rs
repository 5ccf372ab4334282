//! Minimizes a function that has no derivatives, by the simplex method of Nelder and Mead (1965).

/// Distance between the vertices of a new simplex.
const INITIAL_STEP: f64 = 1.0;
/// A simplex can collapse before it reaches the minimum, so the search is repeated from its result.
const SEARCHES: usize = 2;
const MAX_ITERATIONS: usize = 250;
/// Difference between the costs of the vertices at which a search ends.
const TOLERANCE: f64 = 1e-5;

#[derive(Clone, Copy)]
struct Vertex<const N: usize> {
    point: [f64; N],
    cost: f64,
}

/// Returns a point near `start` at which the cost has a minimum.
pub(super) fn minimize<const N: usize>(start: [f64; N], cost: &impl Fn([f64; N]) -> f64) -> [f64; N] {
    let mut point = start;
    for _ in 0..SEARCHES {
        point = search(point, cost);
    }
    point
}

fn search<const N: usize>(start: [f64; N], cost: &impl Fn([f64; N]) -> f64) -> [f64; N] {
    let vertex = |point: [f64; N]| Vertex { point, cost: cost(point) };
    let mut simplex = vec![vertex(start)];
    for axis in 0..N {
        let mut point = start;
        point[axis] += INITIAL_STEP;
        simplex.push(vertex(point));
    }
    simplex.sort_by(|a, b| a.cost.total_cmp(&b.cost));

    for _ in 0..MAX_ITERATIONS {
        let best = simplex[0];
        let worst = simplex[N];
        if worst.cost - best.cost < TOLERANCE {
            break;
        }
        let center: [f64; N] =
            std::array::from_fn(|axis| simplex[..N].iter().map(|one| one.point[axis]).sum::<f64>() / N as f64);
        let reflected = vertex(between(center, worst.point, -1.0));
        if reflected.cost < best.cost {
            let expanded = vertex(between(center, worst.point, -2.0));
            simplex[N] = if expanded.cost < reflected.cost { expanded } else { reflected };
        } else if reflected.cost < simplex[N - 1].cost {
            simplex[N] = reflected;
        } else {
            let contracted = vertex(between(center, worst.point, 0.5));
            if contracted.cost < worst.cost {
                simplex[N] = contracted;
            } else {
                for other in &mut simplex[1..] {
                    *other = vertex(between(best.point, other.point, 0.5));
                }
            }
        }
        simplex.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    }
    simplex[0].point
}

/// The point at a share of the way from one point to another.
fn between<const N: usize>(from: [f64; N], to: [f64; N], share: f64) -> [f64; N] {
    std::array::from_fn(|axis| from[axis] + share * (to[axis] - from[axis]))
}
